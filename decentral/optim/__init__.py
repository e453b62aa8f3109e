"""Local optimizers and learning-rate schedules, by the names that configs use."""
