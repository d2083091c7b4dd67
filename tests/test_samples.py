"""CI runs a sample of the slow tests. No case may be left out for ever, and no test even once."""

from samples import sample


def test_the_samples_together_are_all_cases_and_each_has_every_test():
    cases = ["a", "b1", "b2", "b3", *(f"c{case}" for case in range(8))]
    samples = [sample(cases, lambda case: case[0], turn, 4) for turn in (1, 2, 3, 4)]
    assert [[case[0] for case in taken] for taken in samples] == [["a", "b", "c", "c"]] * 4
    assert set().union(*samples) == set(cases)
