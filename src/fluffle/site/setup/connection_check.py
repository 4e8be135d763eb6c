"""Shows whether a site can connect to its broker, and how long a model takes on its link."""

from collections.abc import Callable, Iterator

from fluffle.base.durations import seconds_unit
from fluffle.base.errors import UserError, printable
from fluffle.base.sizes import human_bytes
from fluffle.broker.admin.network_diagnosis import IT, ORGANISER, Hop, HopFailed, Route
from fluffle.broker.admin.session import open_session
from fluffle.broker.admin.site_probe import MAX_PROBE_BYTES, measure, missing_right
from fluffle.broker.errors import PublishersBlocked
from fluffle.broker.rabbitmq.amqp.broker_url import parameters_of, split_cluster_url
from fluffle.broker.rabbitmq.amqp.http_proxy import proxy_variable
from fluffle.broker.topology import Topology
from fluffle.site.setup.folder import SITE, SiteFolder

#: The size of a model and of its update, if no training has shown them.
_EXAMPLE_BYTES = 100_000_000


class ConnectionCheck:
    """Tries each host of a site's broker. Only the login and random bytes leave the site."""

    def __init__(
        self,
        site: SiteFolder,
        bytes_a_second: int | None,
        model_bytes: int = _EXAMPLE_BYTES,
        update_bytes: int = _EXAMPLE_BYTES,
    ) -> None:
        """bytes_a_second: the policy's limit for what the site sends."""
        self._site = site
        self._limit = bytes_a_second
        self._model_bytes = model_bytes
        self._update_bytes = update_bytes

    def run(self, show: Callable[[str], None]) -> None:
        """Show a line for each hop. Raises: UserError if the site can use no host."""
        urls = split_cluster_url(self._site.url)
        failed = [hop for url in urls if (hop := self._try_host(url, show))]
        if len(failed) == len(urls):
            raise UserError(f"{self._site.name} cannot connect: the step '{failed[0]}' has failed.")

    def _try_host(self, url: str, show: Callable[[str], None]) -> str | None:
        """Returns the name of the hop that has failed, if any."""
        broker = parameters_of(url)
        show(f"the connection to {broker.host}:{broker.port}:")
        if broker.proxy is None and (variable := proxy_variable()):
            show(
                f"  note    Fluffle ignores the proxy in {variable}. If this machine needs it, "
                f"set proxy in {self._site.folder / SITE}"
            )
        try:
            for hops in (Route(broker).hops(), self._at_broker(url)):
                for hop in hops:
                    show(f"  ok      {hop.name:7}{hop.found}")
        except HopFailed as failure:
            show(f"  FAILED  {failure.hop:7}{printable(str(failure), 600)}")
            show(f'Send this to {failure.helper}: "{failure.request}"')
            return failure.hop
        return None

    def _at_broker(self, url: str) -> Iterator[Hop]:
        """Yields the hops from the login on. Raises: HopFailed."""
        site = self._site
        names = Topology(site.federation)
        hop = "login"
        try:
            with open_session(url, names, f"{site.name} check") as session:
                yield Hop(hop, f"as {session.user or site.name}")
                hop = "rights"
                for federation in site.federations:
                    if refusal := missing_right(session, Topology(federation), site.name):
                        session.close()
                        raise UserError(refusal)
                yield Hop(hop, f"may train in the federation {', '.join(site.federations)}")
                hop = "link"
                max_bytes = min(MAX_PROBE_BYTES, self._limit or MAX_PROBE_BYTES)
                down, up, round_trip_s = measure(session, names, site.name, max_bytes)
        except UserError as error:
            raise HopFailed(hop, str(error), *self._request(hop, error)) from None
        yield Hop(hop, f"{_rate(down)} down, {_rate(up)} up, {round_trip_s * 1000:.0f} ms delay")
        model = _transfer(self._model_bytes, down)
        update = _transfer(self._update_bytes, min(up, self._limit or up))
        limited = " at the policy's bytes_a_second" if self._limit and self._limit < up else ""
        yield Hop("time", f"a model of {model}, and an update of {update}{limited}")

    def _request(self, hop: str, error: UserError) -> tuple[str, str]:
        """Returns who can help, and what to ask for."""
        if isinstance(error, PublishersBlocked):
            return ORGANISER, "Please give the broker more memory or disk space."
        if hop == "link":
            return IT, "Our connections to the broker open, but carry no data. What stops them?"
        return ORGANISER, f"Please check the {hop} of {self._site.name}, or invite the site again."


def _rate(bytes_a_second: float) -> str:
    return f"{bytes_a_second * 8 / 1e6:,.1f} Mbit/s"


def _transfer(size: int, bytes_a_second: float) -> str:
    seconds = size / bytes_a_second
    by, unit = seconds_unit(seconds)
    duration = f"about {seconds / by:.0f} {unit}" if seconds >= 1 else "less than 1 s"
    return f"{human_bytes(size)} takes {duration}"
