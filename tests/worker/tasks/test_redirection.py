"""Whatever leads to an original gets a copy that leads to its twin."""

from collections import OrderedDict, namedtuple
from functools import partial
from types import SimpleNamespace

import pytest

from fluffle.worker.tasks.redirection import redirected

Pair = namedtuple("Pair", "first second")


class Holder:
    def __init__(self, function):
        self.function = function

    def call(self):
        return self.function()


class Restored(Holder):
    def __setstate__(self, state):
        self.__dict__ = state


def called(function):
    return function()


def with_default(function):
    return lambda inner=function: inner()


def in_a_circle(function):
    circle = [function]
    circle.append(circle)
    return lambda: circle[1][1][0]()


def inside(container, key):
    return lambda: container[key]()


WRAPPERS = {
    "closure": lambda function: lambda: function(),
    "default": with_default,
    "partial": lambda function: partial(called, function),
    "keyword": lambda function: partial(called, function=function),
    "method": lambda function: Holder(function).call,
    "restored": lambda function: Restored(function).call,
    "list": lambda function: inside([0, function], 1),
    "tuple": lambda function: inside(Pair(0, function), 1),
    "dict": lambda function: inside(OrderedDict(a=0, b=function), "b"),
    "namespace": lambda function: partial(Holder.call, SimpleNamespace(function=function)),
    "circle": in_a_circle,
}


@pytest.mark.parametrize("outer", WRAPPERS)
def test_the_copy_reaches_the_twin_and_the_users_function_the_original(outer):
    original, twin = object(), object()
    for inner in WRAPPERS.values():
        function = WRAPPERS[outer](inner(lambda: original))
        assert redirected(function, {id(original): twin})() is twin
        assert function() is original
        assert redirected(function, {}) is function


def test_a_key_follows_its_value():
    layer, weight, twins = object(), object(), ("layer", "weight")
    table = redirected({layer: weight, "last": 1}, {id(layer): twins[0], id(weight): twins[1]})
    assert [*table.items()] == [twins, ("last", 1)]
