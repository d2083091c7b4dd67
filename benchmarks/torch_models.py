"""Networks as PyTorch's users write them, the same as ours by these names."""

from collections import OrderedDict
from itertools import pairwise

import torch
from torch import nn


class Block(nn.Module):
    """x + attention(norm(x)), then x + mlp(norm(x))."""

    def __init__(self, width: int, heads: int):
        super().__init__()
        self.heads = heads
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        batch, length, width = x.shape
        qkv = self.qkv(self.norm1(x)).view(batch, length, 3, self.heads, width // self.heads)
        q, k, v = qkv.permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(batch, length, width))
        return x + self.down(nn.functional.gelu(self.up(self.norm2(x)), approximate="tanh"))


class GPT(nn.Module):
    def __init__(self, classes: int, layers: int, width: int, heads: int, sequence: int):
        super().__init__()
        self.embed, self.positions = nn.Embedding(classes, width), nn.Embedding(sequence, width)
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        x = self.embed(ids) + self.positions.weight[: ids.shape[1]]
        return self.norm(self.blocks(x)) @ self.embed.weight.T


class ResidualBlock(nn.Module):
    """relu(x + norm(conv(relu(norm(conv(x)))))); where the shape changes, x is every second pixel of itself."""

    def __init__(self, inputs: int, outputs: int):
        super().__init__()
        self.stride, self.new = outputs // inputs, outputs - inputs
        self.conv1 = nn.Conv2d(inputs, outputs, 3, self.stride, 1, bias=False)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False)
        self.norm1, self.norm2 = nn.BatchNorm2d(outputs), nn.BatchNorm2d(outputs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = nn.functional.relu(self.norm1(self.conv1(x)), inplace=True)
        shortcut = nn.functional.pad(x[:, :, :: self.stride, :: self.stride], (0, 0, 0, 0, 0, self.new))
        return nn.functional.relu(self.norm2(self.conv2(y)) + shortcut, inplace=True)


class ResNet(nn.Module):
    """He et al. 2016, section 4.2, with shortcuts of option A; `depth` is 6 n + 2."""

    def __init__(self, depth: int, colours: int, classes: int):
        super().__init__()
        blocks = (depth - 2) // 6
        widths = [16, *[16] * blocks, *[32] * blocks, *[64] * blocks]
        self.conv, self.norm = nn.Conv2d(colours, 16, 3, 1, 1, bias=False), nn.BatchNorm2d(16)
        self.blocks = nn.Sequential(*map(ResidualBlock, widths[:-1], widths[1:]))
        self.head = nn.Linear(64, classes)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.blocks(nn.functional.relu(self.norm(self.conv(x)), inplace=True))
        return self.head(x.mean((2, 3)))


def perceptron(*widths: int) -> nn.Module:
    layers: dict[str, nn.Module] = {}
    for number, sides in enumerate(pairwise(widths), 1):
        layers |= {f"fc{number}": nn.Linear(*sides), f"relu{number}": nn.ReLU(inplace=True)}
    layers.popitem()
    return nn.Sequential(OrderedDict(layers))


class VAE(nn.Module):
    """It returns the logits, and the mean KL divergence."""

    def __init__(self, pixels: int, hidden: int, latent: int):
        super().__init__()
        self.encode, self.decode = nn.Linear(pixels, hidden), nn.Linear(latent, hidden)
        self.mean, self.log_variance = nn.Linear(hidden, latent), nn.Linear(hidden, latent)
        self.logits = nn.Linear(hidden, pixels)

    def forward(self, x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        h = torch.relu(self.encode(x))
        mean, log_variance = self.mean(h), self.log_variance(h)
        divergence = (mean**2 + log_variance.exp() - 1 - log_variance).sum() / (2 * len(x))
        z = mean + (log_variance / 2).exp() * torch.randn_like(mean)
        return self.logits(torch.relu(self.decode(z))), divergence


class FourierLayer(nn.Module):
    """Channels come first, so that the transforms take the last axes (Li et al. 2021)."""

    def __init__(self, width: int, modes: int):
        super().__init__()
        self.modes, self.local = modes, nn.Conv2d(width, width, 1)
        self.real = nn.Parameter(torch.empty(2 * modes, modes, width, width))
        self.imag = nn.Parameter(torch.empty(2 * modes, modes, width, width))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        spectrum, weight, modes = torch.fft.rfft2(x), torch.complex(self.real, self.imag), self.modes
        mixed = torch.zeros_like(spectrum)
        for rows, own in ((slice(modes), weight[:modes]), (slice(-modes, None), weight[modes:])):
            mixed[:, :, rows, :modes] = torch.einsum("bixy,xyio->boxy", spectrum[:, :, rows, :modes], own)
        return nn.functional.gelu(torch.fft.irfft2(mixed, x.shape[2:]) + self.local(x))


class FourierOperator(nn.Module):
    def __init__(self, width: int, layers: int, modes: int):
        super().__init__()
        self.lift, self.project = nn.Linear(1, width), nn.Linear(width, 1)
        self.layers = nn.Sequential(*(FourierLayer(width, modes) for _ in range(layers)))

    def forward(self, fields: torch.Tensor) -> torch.Tensor:
        return self.project(self.layers(self.lift(fields).permute(0, 3, 1, 2).contiguous()).permute(0, 2, 3, 1))


class GraphLayer(nn.Module):
    def __init__(self, width: int):
        super().__init__()
        self.sender, self.receiver, self.update = (nn.Linear(width, width) for _ in range(3))

    def forward(self, nodes: torch.Tensor, senders: torch.Tensor, receivers: torch.Tensor) -> torch.Tensor:
        messages = self.sender(nodes).index_select(0, senders) + self.receiver(nodes).index_select(0, receivers)
        return nodes + self.update(torch.zeros_like(nodes).index_add_(0, receivers, messages.relu_()))


class GraphNetwork(nn.Module):
    def __init__(self, width: int, layers: int):
        super().__init__()
        self.layers, self.head = nn.ModuleList(GraphLayer(width) for _ in range(layers)), nn.Linear(width, 1)

    def forward(self, nodes: torch.Tensor, senders: torch.Tensor, receivers: torch.Tensor) -> torch.Tensor:
        x = nodes[0]
        for layer in self.layers:
            x = layer(x, senders[0], receivers[0])
        return self.head(x).T


class HeatResidual(nn.Module):
    def __init__(self, width: int, layers: int):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(width if number else 2, width) for number in range(layers))
        self.head = nn.Linear(width, 1)

    def forward(self, points: torch.Tensor) -> torch.Tensor:
        x = points = points.detach().requires_grad_()
        for layer in self.layers:
            x = torch.tanh(layer(x))
        (first,) = torch.autograd.grad(self.head(x).sum(), points, create_graph=True)
        (second,) = torch.autograd.grad(first[:, 1].sum(), points, create_graph=True)
        return first[:, :1] - second[:, 1:]


class FunctionalHeatResidual(HeatResidual):
    """The same by torch.func: torch.compile has no second derivatives of torch.autograd.grad."""

    def total(self, x: torch.Tensor) -> torch.Tensor:
        for layer in self.layers:
            x = torch.tanh(layer(x))
        return self.head(x).sum()

    def forward(self, points: torch.Tensor) -> torch.Tensor:
        def along_x(at: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
            first = torch.func.grad(self.total)(at)
            return first[:, 1].sum(), first

        second, first = torch.func.grad(along_x, has_aux=True)(points)
        return first[:, :1] - second[:, 1:]
