"""Short programs that extend mpitrain's classes. Each function without a leading underscore is one."""

import numpy as np
from observing import observe, observe_arrays
from short_training import points, train

import mpitrain
from mpitrain import models, nn, optim, parallel

PIPELINE = {"ranks": 2, "mesh": "pipeline=2", "microbatches": 2}


def _network(container=nn.Sequential, first=nn.Linear, middle=nn.Tanh):
    return lambda: container(first(4, 8), middle(), nn.Linear(8, 2))


class _Checking(nn.Sequential):
    def forward(self, x, call):
        _, width = x.shape
        assert width == 4
        return super().forward(x, call)


class _NamingItsClass(nn.Sequential):
    def forward(self, x, call):
        assert x.ndim == 2
        return super(_NamingItsClass, self).forward(x, call)  # noqa: UP008 - the old spelling is the point


class _Counting(nn.Sequential):
    calls = 0

    def forward(self, x, call):
        result = super().forward(x, call)
        self.calls += 1
        return result


class _Doubling(nn.Sequential):
    def forward(self, x, call):
        y, context = super().forward(x, call)
        return 2 * y, context

    def backward(self, context, dy, *how, **options):
        return super().backward(context, 2 * dy, *how, **options)


class _Shifted(nn.Linear):
    def forward(self, x, call):
        y, context = super().forward(x, call)
        return y + 1, context


class _WithoutBias(nn.Linear):
    def __init__(self, inputs, outputs):
        super().__init__(inputs, outputs, bias=False)


class _Scale(nn.Layer):
    def parameters(self):
        return (nn.Parameter("gain", (8,), nn.initialise.ones),)

    def forward(self, x, call):
        return x * self.values["gain"], x

    def backward_input(self, context, dy):
        return dy * self.values["gain"]

    def backward_weights(self, context, dy, accumulate=False):
        self.store_gradient("gain", (context * dy).sum(axis=0), accumulate)


class _Penalised(nn.Module):
    def __init__(self):
        self.body = _network(first=_Shifted)()

    def __call__(self, x):
        y = self.body(x)
        self.add_loss("size", 0.1 * (y**2).sum(axis=1))
        return y


class _ClippedSGD(optim.SGD):
    def step(self, gradients, *arguments, **options):
        return super().step(np.clip(gradients, -0.05, 0.05), *arguments, **options)


def checking_forward_on_a_pipeline():
    train(_network(_Checking), points(), **PIPELINE)


def forward_that_names_its_class_on_a_pipeline():
    train(_network(_NamingItsClass), points(), **PIPELINE)


def counting_forward_on_a_pipeline():
    train(_network(_Counting), points(), **PIPELINE)


def changed_forward_of_a_container():
    train(_network(_Doubling), points(), ranks=2, recompute=True)


def changed_forward_of_a_layer_on_a_pipeline():
    train(_network(first=_Shifted), points(), **PIPELINE)


def changed_constructor_on_tensor_ranks():
    def build():
        return nn.Sequential(_WithoutBias(4, 4), nn.Tanh(), nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))

    train(build, points(), ranks=2, mesh="tensor=2")


def custom_layer_on_a_pipeline():
    train(_network(middle=_Scale), points(), pipeline="zero_bubble", **PIPELINE)


def custom_layer_with_sharded_parameters():
    train(_network(middle=_Scale), points(), ranks=3, strategy=parallel.ShardedParameters, optimiser=optim.AdamW)


def module_that_adds_a_loss():
    observe("term", train(_Penalised, points(), ranks=2)["test_size"])


def custom_loss_score_and_metric():
    def huber(outputs, targets):
        error = np.abs(outputs - targets)
        return np.where(error < 0.5, error**2, error - 0.25).sum(axis=1)

    def largest_error(outputs, targets):
        return np.abs(outputs - targets).max(axis=1)

    bias = models.Metric("bias", lambda y, t: [(y - t).sum(), y.size], lambda total: total[0] / total[1])
    task = models.Task.from_function(huber, score=largest_error).with_metrics(bias)
    summary = train(_network(), points(), task, ranks=3)
    observe("metrics", [summary["test_largest_error"], summary["test_bias"]])


def custom_optimiser():
    train(_network(), points(), ranks=2, optimiser=_ClippedSGD)


def second_derivative_of_subclasses():
    model = _network(first=_WithoutBias)()
    nn.init_weights(model)
    slope = mpitrain.grad(lambda x: model(x).sum())
    observe_arrays("curvature", mpitrain.grad(lambda x: (slope(x) ** 2).sum())(points().all.inputs))
