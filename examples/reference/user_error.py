import fluffle as fl

try:
    fl.run("synthetic", quorm=5)
except fl.UserError as error:
    print("quorum" in str(error))  # True
