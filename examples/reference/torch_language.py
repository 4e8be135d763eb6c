import fluffle as fl

rows = [{"user": user, "prompt": "Who?", "answer": "Clover"} for user in ("ann", "bob") * 4]
task = fl.language_task("distilbert/distilgpt2", rows, client="user", lora=8)
print(issubclass(task, fl.TorchTask))  # True
# fl.run(task=task, clock="virtual").generate("Who?")
