"""Runs many workers in one process. The broker sees each worker as an ordinary worker.

    python benchmarks/load/crowd.py URL NAME WORKERS JOURNAL

Each worker has its own port with two connections, its own mailbox, and one slot with its own
trainer. The workers share only the process, TensorFlow and the journal.
"""

import os
import sys
import threading
from pathlib import Path

from fluffle.base.logs import command_logging
from fluffle.broker.rabbitmq.broker import RabbitMQBroker
from fluffle.worker.engines.runtime import configure
from fluffle.worker.services.answer_journal import AnswerJournal
from fluffle.worker.services.client_state_store import ClientStates
from fluffle.worker.services.shutdown import Shutdown
from fluffle.worker.services.slot_context import SlotContext
from fluffle.worker.services.worker import WorkerService

#: How long to wait until all workers have connected, in seconds. A busy machine needs this long.
_CONNECT_S = 300.0


def main() -> None:
    url, name, workers, journal = sys.argv[1], sys.argv[2], int(sys.argv[3]), Path(sys.argv[4])
    configure(os.cpu_count() or 1)
    broker = RabbitMQBroker(url, connect_timeout_s=_CONNECT_S)
    kept, states = AnswerJournal(journal), ClientStates()
    errors: list[BaseException] = []

    def work(worker: str) -> None:
        port = kept.around(broker.worker(worker, 1))
        try:
            shared = SlotContext(
                worker_id=worker, port=port, shutdown=Shutdown(port), states=states
            )
            WorkerService(shared, 1).run()
        except BaseException as error:
            errors.append(error)
        finally:
            port.close()

    threads = [
        threading.Thread(target=work, args=(f"{name}-{i}",), daemon=True) for i in range(workers)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        sys.exit(f"{len(errors)} workers failed: {errors[0]!r}")
    print("done", flush=True)


if __name__ == "__main__":
    with command_logging("info", "text"):
        main()
