"""Which receives of a step need a buffer, against the definition: every pair of ranges is compared."""

import random

from mpitrain.collectives.steps import OUTPUT, SCRATCH, Copy, Reduce, Send, Step, staged_receives


def test_a_copy_is_staged_if_another_message_of_its_step_has_one_of_its_chunks():
    chance = random.Random(0)

    def chunks():
        start = chance.randrange(12)
        return chance.choice((OUTPUT, SCRATCH))[start : start + chance.choice((1, 1, 2, 6))]

    for _ in range(500):
        sends = [Send(1, chunks()) for _ in range(chance.randrange(4))]
        receives = [chance.choice((Copy, Copy, Reduce))(1, chunks()) for _ in range(chance.randrange(6))]
        assert staged_receives(Step(sends, receives)) == [
            isinstance(one, Reduce) or sum(one.chunks.overlaps(other.chunks) for other in sends + receives) > 1
            for one in receives
        ]
