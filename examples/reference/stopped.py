import fluffle as fl

try:
    run = fl.run("synthetic", versions=3, clock="virtual", out="runs/first")
except fl.Stopped as stopped:  # after Ctrl-C
    run = stopped.run
print(run.folder.name)  # first
