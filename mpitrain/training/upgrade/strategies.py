"""Lets a strategy go on by the rule with which an earlier release began its run."""

from collections.abc import Collection

from mpitrain.parallel.strategies.strategy import Strategy


def keep_rule_of_run(strategy: Strategy, saved: Collection[str]) -> None:
    """Adapt a strategy to a run that has `saved` arrays of these names.

    Up to format 17, gossip had short steps. Up to format 19, diloco had the constant settings of its paper.
    """
    if "velocity" in saved and "sent" in saved and "peak_lr" not in saved:
        from mpitrain.parallel.strategies.diloco import DiLoCo

        if isinstance(strategy, DiLoCo):
            strategy.adapts = False
            strategy.kept = tuple(name for name in strategy.kept if name != "peak_lr")
    if "was_negative" not in saved or "longer" in saved:
        return
    from mpitrain.parallel.strategies.gossip import CorrectedGossip

    if isinstance(strategy, CorrectedGossip):
        strategy.longer_steps = None
        strategy.kept = tuple(name for name in strategy.kept if name != "longer")
