from tests.site.training_process.harness import lab

__all__ = ["lab"]
