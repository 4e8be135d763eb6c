"""The words of Keras, Flower, scikit-learn and pandas, and what does their job in Fluffle.

Errors suggest these counterparts. None is applied, because few have exactly the same meaning.
"""

from collections.abc import Callable, Collection
from functools import wraps

from fluffle.base.errors import UserError, closest_name
from fluffle.base.list_arguments import as_lists
from fluffle.base.signatures import signature_of
from fluffle.schemas.experiment import Experiment

#: A counterpart -> the other words for it. A counterpart is an ``argument=``, which counts only in
#: a function that has it, or a ``table.key``, or sentences. ``package.*`` stands for its objects.
OTHER_NAMES = {
    "test=": "x_test y_test test_data testloader test_loader eval_dataset",
    "validation=": "validation_data valloader val_loader x_val y_val",
    "train=": "x y x_train y_train train_data trainloader train_loader train_dataset",
    "seed=": "random_state random_seed",
    "folds=": "n_splits n_folds cv",
    "loss=": "criterion loss_fn",
    "metrics=": "scoring weighted_metrics",
    "collate=": "collate_fn",
    "target=": "y label labels label_name target_column",
    "features=": "x usecols columns select_columns",
    "client=": "partition_by",
    "delimiter=": "sep",
    "decimal=": "thousands",
    "sheet=": "sheet_name",
    "missing=": "na_values missing_values",
    "fill=": "fillna fill_value",
    "drop_rows_with=": "dropna",
    "standardize=": "scale scaler normalize",
    "time=": "parse_dates",
    "time_format=": "date_format dayfirst",
    "experiment.versions": "rounds num_rounds n_rounds num_server_rounds comm_rounds global_epochs",
    "experiment.seed": "random_state random_seed",
    "experiment.best_by": "monitor refit",
    "experiment.patience": "early_stopping early_stopping_rounds n_iter_no_change",
    "experiment.min_delta": "tol",
    "task.clients": "num_clients n_clients num_users num_partitions num_supernodes"
    " min_available_clients min_available_nodes",
    "task.validation": "validation_split validation_fraction validation_size val_size",
    "task.folds": "n_splits n_folds cv",
    "partition.kind": "partitioner partitioners iid",
    "partition.labels_per_client": "num_classes_per_partition",
    "partition.min_examples": "min_partition_size",
    "training.learning_rate": "lr client_lr local_lr eta eta_l eta0 learning_rate_init",
    "training.epochs": "local_epochs num_epochs n_epochs local_ep max_epochs max_iter",
    "training.steps": "steps_per_epoch local_steps max_steps",
    "training.batch_size": "bs local_bs batch",
    "training.micro_batch_size": "gradient_accumulation_steps accumulate_grad_batches"
    " accumulation_steps gradient_accumulation",
    "training.optimizer": "solver",
    "training.optimizer_parameters": "clipnorm clipvalue global_clipnorm betas weight_decay",
    "training.version_schedule": "scheduler lr_scheduler lr_schedule lr_decay",
    "training.proximal_mu": "mu fedprox_mu",
    "participation.sampling_rate": "fraction_fit fraction_train client_fraction frac"
    " participation_rate clients_per_round num_sampled_clients",
    "participation.selection": "client_manager",
    "aggregation.quorum": "buffer_size min_fit_clients min_train_nodes",
    "aggregation.deadline_s": "round_timeout timeout",
    "aggregation.min_updates": "accept_failures",
    "aggregation.weighting": "weighted_by_key",
    "aggregation.server_learning_rate": "server_learning_rate server_lr eta",
    "aggregation.server_beta_1": "server_momentum",
    "aggregation.server_tau": "tau",
    "aggregation.byzantine_updates": "num_malicious_clients num_malicious_nodes",
    "aggregation.krum_selected": "num_clients_to_keep",
    "evaluation.every_updates": "validation_freq eval_every",
    "evaluation.examples": "validation_steps",
    "evaluation.by_client": "fraction_evaluate min_evaluate_clients min_evaluate_nodes",
    "privacy.clip_norm": "clipping_norm",
    "For the clients, set training.optimizer_parameters. For the server, set "
    "aggregation.server_beta_1 and aggregation.server_beta_2.": "beta_1 beta_2",
    "Fluffle calls no callbacks. To stop early, set experiment.patience. To lower the rate, set "
    "training.version_schedule or aggregation.plateau_patience. A run saves its best model itself, "
    "and trackers= of fl.run gets its metrics.": "callbacks",
    "A run saves its best model itself, as chosen by experiment.best_by.": "restore_best_weights"
    " save_best_only",
    "The model and its data belong to the task: fl.run(task=fl.keras_task(model, train, test)), "
    "or fl.torch_task.": "model net x y train x_train y_train x_test y_test train_data test_data"
    " trainloader testloader keras.src.models.* tf_keras.src.engine.* torch.nn.*",
    "Pass your own examples as validation= to keras_task or torch_task, or return them from the "
    "task's validation(). For a share of the training examples, set "
    "task.validation.": "validation_data",
    "Give the loss to model.compile before you call keras_task, or to torch_task as loss=.": "loss"
    " loss_weights criterion loss_fn",
    "The task measures the model. Pass metrics= to keras_task or torch_task "
    "(docs/metrics.md).": "metrics weighted_metrics scoring evaluate_fn fit_metrics_aggregation_fn"
    " evaluate_metrics_aggregation_fn train_metrics_aggr_fn evaluate_metrics_aggr_fn",
    "Pass class_weight= or sample_weight= to keras_task. For torch_task, give loss= the weights, "
    "or pass sampler=.": "class_weight sample_weight",
    "Give split() the share to hold out, as in data.split(test=0.2). The share for validation is "
    "task.validation.": "test_size train_size test_split test_fraction",
    "Training and split() shuffle by themselves, with their seed. To hold out the last examples, "
    "give split() times=.": "shuffle",
    "To see less, pass progress=False to fl.run, or --log-level to fluffle.": "verbose"
    " verbose_logging",
    "To continue a run, repeat it with the same out= or --out.": "initial_epoch resume",
    "To begin with given weights, use initial= of fl.run, or --initial.": "initial_parameters"
    " initial_arrays initial_weights warm_start",
    "To choose how many clients train at once, use slots= and workers= of fl.run, or --slots and "
    "--workers.": "n_jobs num_workers use_multiprocessing client_resources backend_config"
    " ray_init_args num_cpus",
    "Omit it, because training.engine decides how the model runs (docs/engines.md).": "run_eagerly"
    " jit_compile steps_per_execution auto_scale_loss num_gpus",
    "Only a TorchTask has such a key, evaluation.examples_at_once.": "validation_batch_size",
    "Give training.optimizer a name such as 'adam', and training.learning_rate a number. See also "
    "training.optimizer_parameters and training.version_schedule.": "keras.src.optimizers.*"
    " tf_keras.src.optimizers.* torch.optim.*",
    "Clients get the keys of [training] and task.parameters. For a rate that changes, set "
    "training.version_schedule.": "on_fit_config_fn on_evaluate_config_fn train_config"
    " evaluate_config run_config",
    "The command fluffle flower runs a Flower app (docs/flower.md). Without Flower, set "
    "experiment.versions for the rounds, and aggregation.strategy to a name such as "
    "'fedavg'.": "client_fn client_app server_app server_fn config flwr.*",
    "Processes meet at a broker. Use broker= of fl.run, or --broker.": "server_address",
    "To try several values of a key, use fl.sweep or fluffle sweep.": "param_grid",
    "Readers find the header and row numbers themselves. For a file without a header, pass "
    "names=. Or read it with pandas, and use fl.read_frame.": "header skiprows skipfooter"
    " index_col nrows dtype",
    "Fluffle has no federated XGBoost or random forests (docs/limits.md). examples/stumps.py "
    "trains simple boosted trees as an ArrayTask.": "n_estimators max_depth num_boost_round"
    " xgboost.* lightgbm.* catboost.* sklearn.ensemble.* sklearn.tree.*",
    "An estimator needs an ArrayTask, which fluffle init DIR --kind sklearn writes "
    "(docs/frameworks.md).": "estimator penalty sklearn.*",
}


class UnknownArgument(UserError, TypeError):
    """Programs may catch the ``TypeError`` that Python raises for such a call."""


def _counterparts(word: str) -> list[str]:
    word = word.lower().replace("-", "_")
    return [ours for ours, words in OTHER_NAMES.items() if word in words.split()]


def keys_for(word: str) -> list[str]:
    """Returns the keys that have this name here or in another framework, as TABLE.KEY."""
    tables = Experiment.table_types()
    name = word.replace("-", "_")
    own = [f"{table}.{name}" for table in tables if name in tables[table].model_fields]
    return own or [ours for ours in _counterparts(word) if not ours.endswith(("=", "."))]


def advice_for(word: str) -> str:
    """Returns sentences about a word whose job no single key does; "" for other words."""
    return next((ours for ours in _counterparts(word) if ours.endswith(".")), "")


def hint_for(word: str) -> str:
    """Returns the end of an error about an unknown key; "" if the word has no counterpart."""
    if keys := keys_for(word):
        return f"; did you mean {' or '.join(keys)}?"
    return f". {advice}" if (advice := advice_for(word)) else ""


def advice_for_object(given: object) -> str:
    """Returns sentences about an object or a class of another framework; "" for all others."""
    kind = given if isinstance(given, type) else type(given)
    modules = [base.__module__ for base in kind.__mro__]
    if any(module.startswith(("fluffle.worker.", "fluffle.aggregator.")) for module in modules):
        return ""
    for module in modules:
        while module:
            if advice := advice_for(f"{module}.*"):
                return advice
            module = module.rpartition(".")[0]
    # scikit-learn's estimators need no base class.
    return advice_for("estimator") if {"fit", "get_params"} <= {*dir(given)} else ""


def explains_arguments[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorates a public function, so that it names the counterpart of an unknown argument, and
    takes no dict for a list.
    """
    signature = signature_of(function)
    known = [name for name in signature.parameters if name not in ("self", "cls")]

    @wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> T:
        for word in kwargs:
            if word not in known:
                remedy = _instead_of_argument(word, known)
                raise UnknownArgument(f"{function.__name__}() has no argument {word}=. {remedy}")
        first, named = as_lists(signature, args, kwargs)
        return function(*first, **named)

    return checked


def _instead_of_argument(word: str, known: Collection[str]) -> str:
    own = [ours for ours in _counterparts(word) if ours.removesuffix("=") in known]
    if own:
        return f"Did you mean {own[0]}?"
    if keys := keys_for(word):
        return f"Give fl.run the key {' or '.join(keys)}."
    close = closest_name(word, known)
    return advice_for(word) or (
        f"Did you mean {close}=?" if close else f"Its arguments: {', '.join(known)}."
    )
