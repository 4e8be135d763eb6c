"""Fine-tunes a small chat model with LoRA. Replace the model and the texts with your own."""

import fluffle as fl

MyTask = fl.language_task(
    "HuggingFaceTB/SmolLM2-135M-Instruct",  # a name on the Hugging Face hub, or a folder
    "chats.jsonl",  # beside this file, or in the folder of --data
    client="user",  # the column that names each chat's client
    lora=8,  # the rank of the adapter; clients send only the adapter
)
