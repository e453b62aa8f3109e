"""The names under which users import the base classes of step rules, from core/rule.py."""

from decentral.core.rule import Rule, RuleState, StepRule

__all__ = ["Rule", "RuleState", "StepRule"]
