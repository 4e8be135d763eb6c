"""Runs random federations through the coordinator, beside rounds of FedAvg in plain NumPy.

    python benchmarks/defaults/trials.py [FIRST_SEED [COUNT]]

A run sets no key but its clients, their speeds, and a number of versions that it does not reach.
"""

import heapq
import math
import sys
from dataclasses import dataclass
from functools import partial
from itertools import count
from statistics import median

import numpy as np
from federations import KEY, Compressor, Federation
from tuned_rounds import best_times, targets_of, time_needed, times_of

from fluffle.aggregator.coordinator.coordinator import Coordinator
from fluffle.aggregator.coordinator.effects import Assign, CallAt, Publish, Reject, ResumeState
from fluffle.aggregator.strategies.registry import make_strategy
from fluffle.schemas import ClientUpdate, Experiment, RunStamp
from fluffle.schemas.messages import site_update_id

ROUNDS = 60
#: The default ends early after about this many updates, or those of the rounds if they are more.
UPDATES = 3000
#: The part of a run in which the largest client is absent.
ABSENCES = {"away": (0.6, 0.8), "late": (0, 0.2), "gone": (0.5, math.inf)}
BROKEN = 1000
RUN = RunStamp(run_id="trial", run_started=0, epoch=1)


def present(federation: Federation, now: float, rng=None) -> np.ndarray:
    """Returns the clients of a round. Rounds are spared the broken client and the time away."""
    clients = np.arange(len(federation.sizes))
    leaves, returns = ABSENCES[federation.event] if federation.event in ("late", "gone") else (0, 0)
    if leaves <= round(now / (ROUNDS * federation.round_s), 9) < returns:
        return clients[:-1]
    return clients[1:] if federation.event == "broken" else clients


def in_rounds(federation: Federation) -> np.ndarray:
    """Returns each round's accuracy."""
    rows = federation.rows()
    rng = np.random.default_rng(federation.seed)
    weights = federation.first_weights()
    curve = []
    for number in range(ROUNDS):
        clients = present(federation, number * federation.round_s)
        trained = [federation.trained(weights, rows[client], rng) for client in clients]
        weights = np.average(trained, 0, federation.sizes[clients]).astype(np.float32)
        curve.append(federation.accuracy(weights))
    return 100 * np.array(curve)


class DefaultRun:
    """Plays the clients of a coordinator: as sites for odd seeds, else as pooled clients."""

    def __init__(self, federation: Federation, seconds: float, **more_tables) -> None:
        self.federation = federation
        self.seconds = seconds
        self.rows = federation.rows()
        self.rng = np.random.default_rng(federation.seed)
        clients = len(self.rows)
        self.sites = [f"site-{number}" for number in range(clients) if federation.seed % 2]
        tables = {"experiment": {"versions": 10**6}, "task": {"clients": clients}}
        if self.sites:
            tables |= {"task": {"clients": 0}, "participation": {"residents": self.sites}}
        else:  # only tells the coordinator that the clients have speeds of their own
            tables["devices"] = {"seconds_per_example": 1.0}
        self.compressor = Compressor(federation)
        experiment = Experiment.model_validate(tables | self.compressor.tables | more_tables)
        self.coordinator = Coordinator(experiment, make_strategy(experiment), RUN, ResumeState())
        self.absence = seconds * np.array(ABSENCES.get(federation.event, (0, 0)))
        #: For each site without work, the version that it has trained last.
        self.idle = dict.fromkeys(self.sites, -1)
        #: For each client, the state from which its last training began, if clients keep one.
        self.states: dict[str, str | None] = {}
        self.arrivals: list[tuple[float, int, ClientUpdate]] = []
        self.order = count()
        self.now = self.timer = 0.0
        self.rejected: set[int] = set()

    def curve(self) -> np.ndarray:
        """Returns the accuracy at ``ROUNDS`` equally spaced times."""
        self.carry_out(self.coordinator.start(0.0, {KEY: self.federation.first_weights()}))
        curve = []
        for moment in np.arange(1, ROUNDS + 1) * self.seconds / ROUNDS:
            while self.advance(moment + 1e-6):
                pass
            curve.append(self.federation.accuracy(self.model.tensors[KEY]))
        return 100 * np.array(curve)

    def advance(self, limit: float) -> bool:
        arrival = self.arrivals[0][0] if self.arrivals else math.inf
        if min(arrival, self.timer) > limit:
            return False
        self.now = max(self.now, min(arrival, self.timer))
        if self.timer < arrival:
            self.carry_out(self.coordinator.on_timer(self.now))
            return True
        *_, update = heapq.heappop(self.arrivals)
        effects = self.coordinator.on_update(update, None, self.now)
        if any(isinstance(effect, Reject) for effect in effects):
            self.rejected.add(int(update.client.removeprefix("site-")))
        if self.sites:
            self.idle[update.client] = update.base_version
        self.carry_out(effects)
        return True

    def carry_out(self, effects) -> None:
        for effect in effects:
            match effect:
                case CallAt(time):
                    self.timer = time
                case Publish(model):
                    self.model = model
                case Assign(turns):
                    for turn in turns:
                        self.states[turn.client] = turn.after
                        self.train(turn.client, turn.assignment_id, turn.turn)
        version = self.model.version
        for site in [site for site, last in self.idle.items() if last < version]:
            state = self.model.state_of(site)
            # A site with a state waits for the version that has its last update.
            if state is None or state != self.states.get(site):
                self.states[site] = state
                self.train(site, site_update_id(RUN.run_id, site, version, 0), 1)

    def train(self, client: str, update_id: str, turn: int) -> None:
        federation = self.federation
        number = int(client.removeprefix("site-"))
        if number == len(self.rows) - 1 and self.absence[0] <= self.now < self.absence[1]:
            return
        self.idle.pop(client, None)
        base = self.model.tensors[KEY]
        trained, metrics = federation.training(base, self.rows[number], self.rng)
        delta = trained - base
        if number == 0 and federation.event == "broken":
            delta *= BROKEN
        update = ClientUpdate(
            run=RUN,
            update_id=update_id,
            client=client,
            turn=turn,
            after=self.states[client],
            base_version=self.model.version,
            worker=client,
            sends="delta",
            examples=len(self.rows[number]),
            metrics=metrics,
            tensors=self.compressor.sent(number, delta),
        )
        self.send(update, federation.durations(self.rng)[number])

    def send(self, update: ClientUpdate, seconds: float) -> None:
        end = self.now + seconds
        # A simulation knows the sizes of its clients.
        self.coordinator.on_work(update.client, end, 0 if self.sites else update.examples)
        heapq.heappush(self.arrivals, (end, next(self.order), update))


@dataclass(frozen=True)
class Trial:
    federation: Federation
    #: The default's time, as a part of that of the rounds.
    time_used: float
    #: The default's lead at equal times, in points: in the mean of its last third, and at the
    #: lowest point of its second half, apart from an absence that the rounds are spared.
    mean: float
    lowest: float
    #: The lead over the last third of all rounds, even if the default has had less time.
    at_the_end: float
    #: How many times sooner the default has the accuracy that rounds have after a third.
    sooner: float
    #: The same against tuned rounds, for each of their targets.
    sooner_than_tuned: np.ndarray
    #: Whether the broken client was rejected, and no other.
    is_fair: bool

    @classmethod
    def of(cls, seed: int) -> Trial:
        federation = Federation.draw(seed)
        seconds = ROUNDS * federation.round_s
        updates = max(UPDATES, ROUNDS * len(federation.sizes))
        used = min(1.0, round(updates / (seconds / federation.seconds).sum(), 6))
        run = DefaultRun(federation, used * seconds)
        ours, theirs = run.curve(), in_rounds(federation)
        third, half = ROUNDS // 3, ROUNDS // 2
        # A round that is under way counts as finished.
        beside = theirs[np.ceil(used * np.arange(1, ROUNDS + 1)).astype(int) - 1]
        mean = ours[-third:].mean() - beside[-third:].mean()
        leaves, returns = ABSENCES["away"] if federation.event == "away" else (0, 0)
        alike = [at for at in range(half, ROUNDS) if not leaves < (at + 1) / ROUNDS <= returns]
        lowest = ours[alike].min() - beside[alike].min()
        at_the_end = ours[-third:].mean() - theirs[-third:].mean()
        targets = targets_of(theirs)
        our_times = times_of(ours, used * seconds, targets)
        sooner = times_of(theirs, seconds, targets)[0] / our_times[0]
        tuned = best_times(federation, partial(present, federation), seconds, targets)
        is_fair = run.rejected == ({0} if federation.event == "broken" else set())
        return cls(federation, used, mean, lowest, at_the_end, sooner, tuned / our_times, is_fair)

    def __str__(self) -> str:
        return (
            f"{self.mean:+5.1f}, lowest {self.lowest:+5.1f}, end {self.at_the_end:+5.1f}, "
            f"time {self.time_used:4.0%}, "
            f"{self.sooner:4.1f} × sooner, tuned {time_needed([self.sooner_than_tuned])}; "
            f"{self.federation}{'' if self.is_fair else '; UNFAIR'}"
        )


def print_row(title: str, trials: list[Trial]) -> None:
    if not trials:
        return
    means = [trial.mean for trial in trials]
    lows = [trial.lowest for trial in trials]
    print(
        f"| {title} | {len(trials)} | {median(means):+.1f} | {min(means):+.1f} "
        f"| {sum(mean < -1 for mean in means)} | {min(lows):+.1f} "
        f"| {sum(low < -5 for low in lows)} | {median(t.sooner for t in trials):.1f} × "
        f"| {time_needed([trial.sooner_than_tuned for trial in trials])} |"
    )


def main(first: int = 1000, number: int = 200) -> None:
    trials = []
    for seed in range(first, first + number):
        trials.append(Trial.of(seed))
        print(trials[-1], flush=True)
    print("| | federations | median | worst | 1 behind | lowest | 5 behind | sooner | tuned |")
    print_row("equal", [trial for trial in trials if np.ptp(trial.federation.seconds) == 0])
    print_row("unequal", [trial for trial in trials if np.ptp(trial.federation.seconds) > 0])
    early = [trial for trial in trials if trial.time_used < 1]
    ends = [trial.at_the_end for trial in early] or [0]
    print(f"ended early, against all rounds: median {median(ends):+.1f}, worst {min(ends):+.1f}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
