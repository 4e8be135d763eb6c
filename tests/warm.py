"""The imports of all processes from ``tests.forked``. Nothing here computes anything."""

import os
from importlib import import_module

import typer.main

from fluffle.base.imports import gc_disabled

# Set the same variables as configure(), which itself would start TensorFlow and prevent forking.
os.environ["TF_CPP_MIN_LOG_LEVEL"] = "2"
os.environ["KERAS_BACKEND"] = "tensorflow"
with gc_disabled():
    import_module("keras")

# Build the models of all tables in advance, which takes a third of a second.
import_module("fluffle.schemas").Experiment()

# Without these, each service would spend half of its start on imports.
for name in (
    "aggregator.service",
    "aggregator.verify",
    "broker.rabbitmq.broker",
    "broker.trace_settings",
    "commands.service",
    "commands.site_join",
    "monitor.health_checks",
    "monitor.prometheus",
    "organiser.statistics.standardisation",
    "organiser.studies.proposals",
    "runner.initial_weights",
    "runner.launch",
    "runner.services",
    "simulation.virtual_run",
    "site.service.service",
):
    import_module(f"fluffle.{name}")
import_module("tests.forked")
dict(typer.main.get_command(import_module("fluffle.commands.app").app).commands)
