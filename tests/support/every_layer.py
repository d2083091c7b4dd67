"""Every layer of mpitrain: how to make a small one, and the shape of an input that it takes."""

from mpitrain import nn
from mpitrain.models.resnet import Subsample
from mpitrain.nn.activation import ExactGELU, SwiGLU
from mpitrain.nn.convolution import WeightNormConv1d
from mpitrain.nn.group_norm import GroupNorm

IMAGES, SERIES, ROWS, IDS = (3, 6, 5, 4), (3, 6, 4), (3, 4), (3, 6)
LAYERS = {
    "GELU": (nn.GELU, ROWS),
    "GRU": (lambda: nn.GRU(4, 5), SERIES),
    "LSTM": (lambda: nn.LSTM(4, 5), SERIES),
    "LSTM, last": (lambda: nn.LSTM(4, 5, last=True), SERIES),
    "Attention": (lambda: nn.Attention(4, 2, causal=True, rotary=100.0), SERIES),
    "AveragePool1d": (lambda: nn.AveragePool1d(2), SERIES),
    "AveragePool2d": (lambda: nn.AveragePool2d(3, 1, 1), IMAGES),
    "AveragePool2d, of many": (lambda: nn.AveragePool2d(16, 1, 8), (2, 16, 16, 2)),
    "BatchNorm": (lambda: nn.BatchNorm(4), ROWS),
    "Conv1d": (lambda: nn.Conv1d(4, 3, 3, padding=1), SERIES),
    "Conv2d": (lambda: nn.Conv2d(4, 6, 3, stride=2, groups=2), IMAGES),
    "Conv2d, by channel": (lambda: nn.Conv2d(4, 8, 3, groups=4), IMAGES),
    "ConvTranspose2d, by channel": (lambda: nn.ConvTranspose2d(4, 8, 3, groups=4), IMAGES),
    "ConvTranspose2d": (lambda: nn.ConvTranspose2d(4, 3, 3, stride=2), IMAGES),
    "Dropout": (lambda: nn.Dropout(0.3), SERIES),
    "Embedding": (lambda: nn.Embedding(7, 4), IDS),
    "ExactGELU": (ExactGELU, ROWS),
    "Flatten": (nn.Flatten, IMAGES),
    "GlobalAveragePool": (nn.GlobalAveragePool, IMAGES),
    "GroupNorm": (lambda: GroupNorm(2, 4), IMAGES),
    "GroupNorm, by channel": (lambda: GroupNorm(4, 4), SERIES),
    "Identity": (nn.Identity, ROWS),
    "LayerNorm": (lambda: nn.LayerNorm(4), SERIES),
    "LearnedPositions": (lambda: nn.LearnedPositions(8, 4), SERIES),
    "Linear": (lambda: nn.Linear(4, 3, activation="silu"), SERIES),
    "Linear, transposed": (lambda: nn.Linear(4, 3, transposed=True), ROWS),
    "MaxPool1d": (lambda: nn.MaxPool1d(2), SERIES),
    "MaxPool2d": (lambda: nn.MaxPool2d(3, 1, 1), IMAGES),
    "Branches": (lambda: nn.Branches("concatenate", a=nn.Linear(4, 3), b=nn.LayerNorm(4)), SERIES),
    "RMSNorm": (lambda: nn.RMSNorm(4, bias=True), SERIES),
    "ReLU": (nn.ReLU, ROWS),
    "Residual": (lambda: nn.Residual(nn.Linear(4, 4)), SERIES),
    "Sequential": (lambda: nn.Sequential(a=nn.Linear(4, 4), b=nn.BatchNorm(4)), SERIES),
    "Sequential, tied": (
        lambda: nn.Sequential({"c.weight": "a.weight"}, a=nn.Linear(4, 4), b=nn.Tanh(), c=nn.Linear(4, 4)),
        ROWS,
    ),
    "SiLU": (nn.SiLU, ROWS),
    "Sigmoid": (nn.Sigmoid, ROWS),
    "SyncBatchNorm": (lambda: nn.SyncBatchNorm(4), IMAGES),
    "Subsample": (lambda: Subsample(6), IMAGES),
    "SwiGLU": (SwiGLU, SERIES),
    "Tanh": (nn.Tanh, ROWS),
    "WeightNormConv1d": (lambda: WeightNormConv1d(4, 4, 2), SERIES),
}
