"""What a misspelt name may have meant."""

import pytest

from fluffle.base.errors import closest_name


@pytest.mark.parametrize(
    ("name", "known", "meant"),
    [
        ("adma", ["adamax", "adam", "sgd"], "adam"),
        ("fedavgg", ["fedbuff", "fedavg"], "fedavg"),
        ("rmsprob", ["RMSprop", "SGD"], "RMSprop"),
        ("Age", ["age", "sex"], "age"),
        ("xyz", ["age", "sex"], None),
        ("age", [], None),
    ],
)
def test_the_name_that_was_meant_is_found_whatever_its_case(name, known, meant):
    assert closest_name(name, known) == meant
