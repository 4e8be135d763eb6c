"""Lets a site compute in the test's process, for tests that bring their own trainer or clock."""

from fluffle.site.training_process.launcher import Launcher
from fluffle.site.training_process.protocol import Failure, Load, Loaded, Open, SitePlan
from fluffle.site.training_process.request_handlers import RequestHandler


class _WithTaskOfProcess(RequestHandler):
    def ask(self, request, check=None):
        """Loading would set up the process for this site alone."""
        return Loaded() if isinstance(request, Load) else super().ask(request)


def in_process(**arguments) -> Launcher:
    """arguments: those of ``RequestHandler``."""

    class InProcess(Launcher):
        def start(self, *_):
            return _WithTaskOfProcess(**arguments)

    return InProcess()


def asking(plan, task):
    """Returns an ``Ask`` for a task of this process."""
    computation = RequestHandler(open_task=lambda _: task)

    def ask(request):
        reply = computation.ask(request)
        assert not isinstance(reply, Failure), reply
        return reply

    ask(Open(plan=SitePlan.of(plan)))
    return ask
