import fluffle as fl

fl.run("synthetic", versions=3, clock="virtual", out="runs/first")

run: fl.Run = fl.load("runs/first")
print(run.status)  # finished
print(run.summary["updates_counted"])  # 30

verified: fl.Verified = run.verify()
print(bool(verified), verified.problems)  # True ()
