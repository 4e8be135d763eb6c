import fluffle as fl


class TwoClients(fl.Trigger):
    """Closes the buffer as soon as it has updates of two clients."""

    def due(self, held: fl.Held) -> bool:
        return len(held.clients) >= 2


print(TwoClients().due(fl.Held(quorum=10, updates=2, examples=50, clients={"0", "7"})))  # True
