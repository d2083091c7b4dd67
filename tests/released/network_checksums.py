"""List the checksums by which runs of `fit`, up to format 7, know networks of our layers.

    python tests/released/network_checksums.py > tests/released/a2523c3/networks.json

This is of use only with 0.3.0 installed: later formats store a description instead.
"""

import hashlib
import json

from mpitrain import models, nn
from mpitrain.models.recipe import Size

NETWORKS = (
    "nn.Attention(8, 2)",
    "nn.Attention(8, 4, causal=True, rotary=10000.0, bias=False, key_heads=2, head_width=4)",
    "nn.AveragePool1d(2)",
    "nn.AveragePool2d(3, 2, 1)",
    "nn.BatchNorm(4)",
    "nn.Branches('concatenate', a=nn.Identity(), b=nn.Flatten())",
    "nn.Conv1d(2, 4, 3, dilation=2)",
    "nn.Conv2d(2, 4, 3, 2, 1, groups=2, bias=False)",
    "nn.ConvTranspose2d(2, 4, 3, 2, output_padding=1)",
    "nn.Dropout(0.25)",
    "nn.Embedding(9, 4, padding=0)",
    "nn.GRU(2, 4)",
    "nn.GroupNorm(2, 4)",
    "nn.LSTM(2, 4, last=True)",
    "nn.LayerNorm(4)",
    "nn.LearnedPositions(9, 4)",
    "nn.Linear(2, 4, bias=False, transposed=True)",
    "nn.MaxPool1d(2)",
    "nn.MaxPool2d(3, 2, 1)",
    "nn.MixtureOfExperts(4, 8, 3)",
    "nn.RMSNorm(4)",
    "nn.Residual(nn.SwiGLU())",
    "nn.Sequential(nn.ExactGELU(), nn.GELU(), nn.ReLU(True), nn.SiLU(), nn.Sigmoid(), nn.Tanh())",
    "nn.SyncBatchNorm(4)",
    "nn.VocabularyHead(4, 9)",
    "nn.WeightNormConv1d(4, 3, 2)",
    "models.DLRM(2, (3, 4))",
    "models.cnn((8, 8, 1), 2)",
    "models.drive((66, 200, 3))",
    "models.gpt(Size(layers=2, width=8, heads=2, sequence=4), dropout=0.1)",
    "models.mlp((4,), 2)",
    "models.resnet(20, (8, 8, 3), 2)",
    "models.textcnn(9, 2)",
    "models.wav(1, 2)",
)


def built(source):
    """Return the network that a line of `NETWORKS` makes."""
    return eval(source, {"models": models, "nn": nn, "Size": Size})


if __name__ == "__main__":
    checksums = {source: hashlib.sha256(repr(built(source)).encode()).hexdigest()[:8] for source in NETWORKS}
    print(json.dumps(checksums, indent=2))
