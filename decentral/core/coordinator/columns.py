"""A record of a run, and the names of the columns that the coordinator and its readers share."""

Record = dict[str, float | int | None]
ROUNDS = "communication_rounds"
PASSES = "passes"  # over the training data
# The suffix of measurements that do not depend on where a record falls in the period.
BEFORE_AVERAGE = "_before_average"
CONSENSUS = "consensus_before_average"
LOSS_PART = "loss_part_"  # the prefix of a loss's other scalars in training, which are not ranked


def bytes_of_absent(recorded: int, of_present: int) -> int:
    """Return the bytes that were sent by workers that a resumed run no longer has.

    The resumed run adds this offset to `bytes_sent`, so that the total does not decrease.
    `recorded` is what all workers had sent at the stop, and `of_present` the remaining workers'
    part.
    """
    return max(0, recorded - of_present)
