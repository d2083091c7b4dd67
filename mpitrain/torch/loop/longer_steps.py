"""The longer steps of `gossip` around PyTorch's optimisers; see parallel/strategies/longer_steps.py.

An optimiser's rates, decays or gradients are changed for the length of its update alone: after the program's closure
and its hooks before the step, which may clip, and until before its hooks after the step, which may set the next rate.
"""

from contextlib import ExitStack
from typing import Any

import torch

from mpitrain.parallel.strategies.gossip import CorrectedGossip
from mpitrain.parallel.strategies.longer_steps import LongerSteps
from mpitrain.torch.loop.exchange import FlatVectors

NORMALISING = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "Adagrad", "RMSprop", "Muon")
"""PyTorch's optimisers whose steps do not grow with the gradients. A subclass may set its own rate, and is not one."""


def normalises(optimiser: Any) -> bool:
    """Return whether larger gradients do not make an optimiser's steps longer. A custom one may say so, as ours do."""
    return getattr(
        optimiser, "normalises", any(type(optimiser) is getattr(torch.optim, one, None) for one in NORMALISING)
    )


class LongerTorchSteps:
    """Lengthens the steps of a loop's optimisers as a `gossip` says, whose parameters lie in these `vectors`."""

    def __init__(self, gossip: CorrectedGossip, vectors: FlatVectors):
        self._gossip = gossip
        self._hooks = ExitStack()
        self._changes = ExitStack()
        smoothed = getattr(gossip.longer_steps, "smoothed", None)
        views = {} if smoothed is None else vectors.views(smoothed)
        self._smoothed = {vectors.parameters[name]: view for name, view in views.items()}

    def around_step(self, optimiser: Any) -> None:
        """Give an optimiser that is about to step a last hook before its update, and a first one after it."""
        self.leave()
        if self._gossip.longer_steps is not None:
            self._hooks.enter_context(optimiser.register_step_pre_hook(self._before_update))
            after = self._hooks.enter_context(optimiser.register_step_post_hook(lambda *_: self._changes.close()))
            after.hooks_dict_ref().move_to_end(after.id, last=False)

    def leave(self) -> None:
        """Remove the hooks, and undo what a step that has raised may have left."""
        self._changes.close()
        self._hooks.close()

    def _before_update(self, optimiser: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        def wrapped(closure: Any) -> Any:
            def call() -> Any:
                loss = closure()
                self._change(optimiser)
                return loss

            return call if callable(closure) else closure

        if not any(map(callable, [*arguments, *keywords.values()])):
            self._change(optimiser)
        return tuple(map(wrapped, arguments)), {name: wrapped(one) for name, one in keywords.items()}

    @torch.no_grad()
    def _change(self, optimiser: Any) -> None:
        self._changes.close()  # a closure may be called again
        longer = self._gossip.longer_steps
        assert longer is not None
        for group in optimiser.param_groups:
            if longer.smoothed is None:
                self._raise_rate(longer, optimiser, group)
            else:
                self._smooth(longer, optimiser, group)

    def _raise_rate(self, longer: LongerSteps, optimiser: Any, group: dict[str, Any]) -> None:
        """Give a group the rate and the decay of a longer step."""
        is_decoupled = getattr(optimiser, "decoupled", type(optimiser).__name__ in ("AdamW", "Muon"))
        changed = {"lr": longer.rate(group["lr"])}
        if group.get("weight_decay") and group.get("decoupled_weight_decay", is_decoupled):
            changed["weight_decay"] = longer.decay(group["weight_decay"])
        self._changes.callback(group.update, {name: group[name] for name in changed})
        group.update(changed)

    def _smooth(self, longer: LongerSteps, optimiser: Any, group: dict[str, Any]) -> None:
        """Give a group of Adam the running mean for its gradients, and its first moment what that misses."""
        scale = 1.0 if (unscaled := getattr(optimiser, "grad_scale", None)) is None else float(unscaled)  # if fused
        ahead = longer.missed(float(group["betas"][0])) * (-1 if group["maximize"] else 1)
        for parameter in (one for one in group["params"] if one.grad is not None and one in self._smoothed):
            smoothed, gradient = self._smoothed[parameter], parameter.grad
            smoothed.lerp_(gradient.to(smoothed) / scale, longer.newest_share)
            self._changes.callback(setattr, parameter, "grad", gradient)
            parameter.grad = (smoothed * scale).to(gradient)
            if (mean := optimiser.state.get(parameter, {}).get("exp_avg")) is not None:
                mean.add_(gradient - parameter.grad, alpha=ahead / scale)
