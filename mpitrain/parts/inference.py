"""What a trained model does: predictions, generated text, and exports. The core only offers its public names."""

FOLDERS = ("inference",)
COMMANDS = ("eval", "predict", "generate", "checkpoint")
