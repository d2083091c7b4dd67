"""Every layer of mpitrain: how to make a small one, and the shape of an input that it takes."""

from mpitrain import nn
from mpitrain.models.resnet import Subsample
from mpitrain.nn.layers.activation import Scale, SoftCap


class Crossed(nn.Module):
    """Cross-attention with one input: the first two positions attend to three features of all."""

    def __init__(self):
        self.cross = nn.CrossAttention(4, 2, memory_width=3)

    def __call__(self, x):
        return self.cross(x[:, :2], x[:, :, 1:])


IMAGES, SERIES, ROWS, IDS = (3, 6, 5, 4), (3, 6, 4), (3, 4), (3, 6)
VOLUMES = (3, 4, 3, 2, 4)
LAYERS = {
    "GELU": (nn.GELU, ROWS),
    "GRU": (lambda: nn.GRU(4, 5), SERIES),
    "LSTM": (lambda: nn.LSTM(4, 5), SERIES),
    "LSTM, last": (lambda: nn.LSTM(4, 5, last=True), SERIES),
    "Attention": (lambda: nn.Attention(4, 2, causal=True, rotary=100.0), SERIES),
    "MixtureOfExperts": (lambda: nn.MixtureOfExperts(4, 5, 3), SERIES),
    "MixtureOfExperts, gated": (
        lambda: nn.MixtureOfExperts(4, 5, 3, bias=False, gated=True, renormalise=False),
        SERIES,
    ),
    "MixtureOfExperts, one each": (lambda: nn.MixtureOfExperts(4, 5, 3, 1, activation="tanh"), SERIES),
    "Attention, windowed": (lambda: nn.Attention(4, 2, window=2, cap=1.5, dropout=0.2, norm=nn.RMSNorm), SERIES),
    "Attention, grouped": (lambda: nn.Attention(4, 2, True, 100.0, key_heads=1), SERIES),
    "AveragePool1d": (lambda: nn.AveragePool1d(2), SERIES),
    "AveragePool2d": (lambda: nn.AveragePool2d(3, 1, 1), IMAGES),
    "AveragePool2d, of many": (lambda: nn.AveragePool2d(16, 1, 8), (2, 16, 16, 2)),
    "AveragePool3d": (lambda: nn.AveragePool3d(2, 1, (1, 0, 1)), VOLUMES),
    "BatchNorm": (lambda: nn.BatchNorm(4), ROWS),
    "Conv1d": (lambda: nn.Conv1d(4, 3, 3, padding=1), SERIES),
    "Conv2d": (lambda: nn.Conv2d(4, 6, 3, stride=2, groups=2), IMAGES),
    "Conv2d, by channel": (lambda: nn.Conv2d(4, 8, 3, groups=4), IMAGES),
    "Conv3d": (lambda: nn.Conv3d(4, 6, (3, 2, 3), stride=(2, 1, 1), padding=1, groups=2), VOLUMES),
    "Conv2d, periodic": (lambda: nn.Conv2d(4, 3, 3, padding=1, padding_mode="periodic"), IMAGES),
    "Conv3d, reflected": (lambda: nn.Conv3d(4, 2, 3, 2, 1, padding_mode=("reflect", "zeros", "periodic")), VOLUMES),
    "ConvTranspose3d": (lambda: nn.ConvTranspose3d(4, 2, 2, (2, 1, 2), (1, 0, 0), (1, 0, 0), groups=2), VOLUMES),
    "ConvTranspose2d, by channel": (lambda: nn.ConvTranspose2d(4, 8, 3, groups=4), IMAGES),
    "ConvTranspose2d": (lambda: nn.ConvTranspose2d(4, 3, 3, stride=2), IMAGES),
    "CrossAttention": (Crossed, SERIES),
    "Dropout": (lambda: nn.Dropout(0.3), SERIES),
    "Embedding": (lambda: nn.Embedding(7, 4), IDS),
    "ExactGELU": (nn.ExactGELU, ROWS),
    "Flatten": (nn.Flatten, IMAGES),
    "GlobalAveragePool": (nn.GlobalAveragePool, IMAGES),
    "GroupNorm": (lambda: nn.GroupNorm(2, 4), IMAGES),
    "GroupNorm, by channel": (lambda: nn.GroupNorm(4, 4), SERIES),
    "Identity": (nn.Identity, ROWS),
    "LayerNorm": (lambda: nn.LayerNorm(4), SERIES),
    "LeakyReLU": (lambda: nn.LeakyReLU(0.2), ROWS),
    "LearnedPositions": (lambda: nn.LearnedPositions(8, 4), SERIES),
    "Linear": (lambda: nn.Linear(4, 3, activation="silu"), SERIES),
    "Linear, transposed": (lambda: nn.Linear(4, 3, transposed=True), ROWS),
    "MaxPool1d": (lambda: nn.MaxPool1d(2), SERIES),
    "MaxPool2d": (lambda: nn.MaxPool2d(3, 1, 1), IMAGES),
    "MaxPool3d": (lambda: nn.MaxPool3d((3, 2, 2), 1, (1, 0, 1)), VOLUMES),
    "Branches": (lambda: nn.Branches("concatenate", a=nn.Linear(4, 3), b=nn.LayerNorm(4)), SERIES),
    "Skip": (lambda: nn.Skip(nn.Sequential(nn.Conv1d(4, 3, 3, stride=3, padding=2), nn.Upsample(3))), SERIES),
    "Skip, plain": (lambda: nn.Skip(nn.Linear(4, 3)), SERIES),
    "Upsample": (nn.Upsample, IMAGES),
    "Upsample, linear": (lambda: nn.Upsample(3, "linear"), VOLUMES),
    "RMSNorm": (lambda: nn.RMSNorm(4, bias=True), SERIES),
    "RMSNorm, offset": (lambda: nn.RMSNorm(4, offset=1.0), SERIES),
    "ReLU": (nn.ReLU, ROWS),
    "Residual": (lambda: nn.Residual(nn.Linear(4, 4)), SERIES),
    "Sequential": (lambda: nn.Sequential(a=nn.Linear(4, 4), b=nn.BatchNorm(4)), SERIES),
    "Sequential, plain": (lambda: nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)), SERIES),
    "Sequential, tied": (
        lambda: nn.Sequential({"c.weight": "a.weight"}, a=nn.Linear(4, 4), b=nn.Tanh(), c=nn.Linear(4, 4)),
        ROWS,
    ),
    "SiLU": (nn.SiLU, ROWS),
    "Sigmoid": (nn.Sigmoid, ROWS),
    "SyncBatchNorm": (lambda: nn.SyncBatchNorm(4), IMAGES),
    "Subsample": (lambda: Subsample(6), IMAGES),
    "Scale": (lambda: Scale(1.5), SERIES),
    "SoftCap": (lambda: SoftCap(1.5), SERIES),
    "SwiGLU": (nn.SwiGLU, SERIES),
    "SwiGLU, GELU": (lambda: nn.SwiGLU("gelu"), SERIES),
    "Tanh": (nn.Tanh, ROWS),
    "VocabularyHead": (lambda: nn.VocabularyHead(4, 7, bias=True), SERIES),
    "WeightNormConv1d": (lambda: nn.WeightNormConv1d(4, 4, 2), SERIES),
}
