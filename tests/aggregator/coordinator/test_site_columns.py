"""Sites that report their columns count only if these are the same."""

from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate
from fluffle.schemas.messages import site_update_id
from tests.aggregator.scripted import noise
from tests.aggregator.scripted_sites import SiteFederation


def counts(run, site, columns):
    """The site trains the newest version. Returns whether its update is accepted."""
    base = run.coordinator.version
    update = ClientUpdate(
        run=run.coordinator.run,
        update_id=site_update_id("run", site, base, 0),
        **{"client": site, "worker": site, "turn": 1, "base_version": base},
        sends=run.sends,
        examples=50,
        columns=columns,
        tensors=noise(run.shapes[False], base),
    )
    run.worker.submit(Envelope.of(update))
    run.settle()
    return run.coordinator.admission.residents.get(site) == base


def test_the_columns_of_counted_updates_hold_after_a_restart(tmp_path):
    run = SiteFederation(
        tmp_path, ["a", "b", "c"], aggregation={"strategy": "fedbuff", "quorum": 1}
    )
    assert counts(run, "a", "y, x")
    assert not counts(run, "b", "x, y")
    assert counts(run, "a", "x, y"), "a site that has counted alone may correct its file"
    assert counts(run, "b", "x, y")
    run.die()
    run.start()
    assert not counts(run, "c", "y, x")
    assert not counts(run, "a", "y, x")
    assert counts(run, "c", None), "its task names the columns"
