"""What a user reads who has done something wrong."""

import pytest

from mpitrain.errors import UsageError


def refused(call, *arguments, **options):
    """The text of the UsageError that a call must raise."""
    with pytest.raises(UsageError) as error:
        call(*arguments, **options)
    return str(error.value)
