"""Networks written as modules, as a user would write them, for modules.py. Their twins are in torch_models.py."""

import numpy as np

from mpitrain import grad, nn
from mpitrain.base.array import Array
from mpitrain.models import mlp
from mpitrain.models.recipe import Size
from mpitrain.nn.initialise import lecun_normal, normal


class GPTBlock(nn.Module):
    def __init__(self, width: int, heads: int):
        self.norm1, self.attend = nn.LayerNorm(width), nn.Attention(width, heads, causal=True)
        self.norm2 = nn.LayerNorm(width)
        self.up, self.down = nn.Linear(width, 4 * width, activation="gelu"), nn.Linear(4 * width, width)

    def __call__(self, x: Array) -> Array:
        x = x + self.attend(self.norm1(x))
        return x + self.down(self.up(self.norm2(x)))


class GPT(nn.Module):
    def __init__(self, size: Size, classes: int = 256):
        self.embed, self.positions = nn.Embedding(classes, size.width), nn.LearnedPositions(size.sequence, size.width)
        self.blocks = [GPTBlock(size.width, size.heads) for _ in range(size.layers)]
        self.norm, self.head = nn.LayerNorm(size.width), nn.Linear(size.width, classes, bias=False, transposed=True)
        self.ties = {"head.weight": "embed.weight"}

    def __call__(self, ids: Array) -> Array:
        x = self.positions(self.embed(ids))
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))


class ResidualBlock(nn.Module):
    def __init__(self, inputs: int, outputs: int):
        self.stride, self.new = outputs // inputs, outputs - inputs
        self.conv1 = nn.Conv2d(inputs, outputs, 3, self.stride, padding=1, bias=False)
        self.norm1 = nn.BatchNorm(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.norm2 = nn.BatchNorm(outputs)

    def __call__(self, x: Array) -> Array:
        y = self.norm2(self.conv2(np.maximum(self.norm1(self.conv1(x)), 0)))
        if self.new:
            x = np.pad(x[:, ::2, ::2], ((0, 0), (0, 0), (0, 0), (0, self.new)))
        return np.maximum(x + y, 0)


class ResNet20(nn.Module):
    def __init__(self, colours: int, classes: int):
        self.conv, self.norm = nn.Conv2d(colours, 16, 3, padding=1, bias=False), nn.BatchNorm(16)
        widths = [16, 16, 16, 16, 32, 32, 32, 64, 64, 64]
        self.blocks = [ResidualBlock(widths[number], widths[number + 1]) for number in range(9)]
        self.head = nn.Linear(64, classes)

    def __call__(self, images: Array) -> Array:
        x = np.maximum(self.norm(self.conv(images)), 0)
        for block in self.blocks:
            x = block(x)
        return self.head(x.mean(axis=(1, 2)))


def perceptron(*widths: int) -> nn.Layer:
    """Return the built-in mlp, which is no module: its steps are replayed unasked."""
    return mlp(widths[0], widths[-1], widths[1:-1])


class VAE(nn.Module):
    static = True

    def __init__(self, pixels: int, hidden: int, latent: int):
        self.encode = nn.Linear(pixels, hidden, lecun_normal)
        self.mean, self.log_variance = nn.Linear(hidden, latent, lecun_normal), nn.Linear(hidden, latent, lecun_normal)
        self.decode, self.logits = nn.Linear(latent, hidden, lecun_normal), nn.Linear(hidden, pixels, lecun_normal)

    def __call__(self, x: Array) -> Array:
        h = np.maximum(self.encode(x), 0)
        mean, log_variance = self.mean(h), self.log_variance(h)
        self.add_loss("kl", (mean**2 + np.exp(log_variance) - 1 - log_variance).sum(axis=1) / 2)
        z = mean + np.exp(log_variance / 2) * self.random.normal(mean.shape)
        return self.logits(np.maximum(self.decode(z), 0))


class FourierLayer(nn.Module):
    def __init__(self, width: int, modes: int):
        self.modes = modes
        self.real = nn.Weight((2 * modes, modes, width, width), normal(1 / width))
        self.imag = nn.Weight((2 * modes, modes, width, width), normal(1 / width))
        self.local, self.gelu = nn.Linear(width, width, lecun_normal), nn.ExactGELU()

    def __call__(self, x: Array) -> Array:
        spectrum = np.fft.rfft2(x, axes=(1, 2))
        rows, columns = np.r_[: self.modes, -self.modes : 0], slice(self.modes)
        mixed = np.zeros_like(spectrum)
        mixed[:, rows, columns] = np.einsum("bxyi,xyio->bxyo", spectrum[:, rows, columns], self.real + 1j * self.imag)
        return self.gelu(np.fft.irfft2(mixed, x.shape[1:3], axes=(1, 2)) + self.local(x))


class FourierOperator(nn.Module):
    def __init__(self, width: int, layers: int, modes: int):
        self.lift = nn.Linear(1, width, lecun_normal)
        self.layers = [FourierLayer(width, modes) for _ in range(layers)]
        self.project = nn.Linear(width, 1, lecun_normal)

    def __call__(self, fields: Array) -> Array:
        x = self.lift(fields)
        for layer in self.layers:
            x = layer(x)
        return self.project(x)


class GraphLayer(nn.Module):
    def __init__(self, width: int):
        self.sender, self.receiver = nn.Linear(width, width, lecun_normal), nn.Linear(width, width, lecun_normal)
        self.update = nn.Linear(width, width, normal(0.01))

    def __call__(self, nodes: Array, senders: Array, receivers: Array) -> Array:
        messages = np.maximum(self.sender(nodes)[senders] + self.receiver(nodes)[receivers], 0)
        return nodes + self.update(nn.segment_sum(messages, receivers, len(nodes)))


class GraphNetwork(nn.Module):
    """It takes a batch of one graph."""

    def __init__(self, width: int, layers: int):
        self.layers = [GraphLayer(width) for _ in range(layers)]
        self.head = nn.Linear(width, 1, lecun_normal)

    def __call__(self, nodes: Array, senders: Array, receivers: Array) -> Array:
        x = nodes.reshape(-1, nodes.shape[2])
        for layer in self.layers:
            x = layer(x, senders.ravel(), receivers.ravel())
        return self.head(x).reshape(nodes.shape[:2])


class HeatResidual(nn.Module):
    """From points (t, x) to u_t - u_xx, where u is the network."""

    static = True

    def __init__(self, width: int, layers: int):
        self.layers = [nn.Linear(width if number else 2, width, lecun_normal) for number in range(layers)]
        self.head = nn.Linear(width, 1, lecun_normal)

    def u(self, points: Array) -> Array:
        for layer in self.layers:
            points = np.tanh(layer(points))
        return self.head(points)

    def __call__(self, points: Array) -> Array:
        def slopes(at: Array) -> tuple[Array, Array]:
            first = grad(lambda inner: self.u(inner).sum())(at)
            return first[:, 1].sum(), first

        second, first = grad(slopes, has_aux=True)(points)
        return first[:, :1] - second[:, 1:]
