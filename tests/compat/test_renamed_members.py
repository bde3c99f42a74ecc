"""The earlier names of a strategy's members work beside the current ones, also as overrides."""

import pytest

from lightning_fed import FedAvgStrategy, FederatedStrategy
from lightning_fed.constraints import Member, OptionConstraints

pytestmark = pytest.mark.filterwarnings("ignore:.*is deprecated")


def test_old_and_new_overrides_each_apply_once():
    class Mixin:
        def company(self):
            return [*super().company(), Member("mixin")]

    with pytest.warns(DeprecationWarning, match="`Old.company` is deprecated: use `option_constraints`"):

        class Old(FedAvgStrategy):
            def company(self):
                return [*super().company(), Member("old", needs={"uniform_weights": "a test"})]

    class New(Mixin, Old):
        def option_constraints(self):
            return [*super().option_constraints(), OptionConstraints("new")]

    strategy, inherited = New(weighting="uniform"), len(FedAvgStrategy(weighting="uniform").company())
    assert [each.says for each in strategy.option_constraints()[inherited:]] == ["old", "mixin", "new"]
    assert strategy.company() == strategy.option_constraints()
    with pytest.raises(ValueError, match="old requires uniform client weights"):
        Old()


def test_a_subclass_may_keep_its_own_constraints_in_an_attribute():
    class Projected(FedAvgStrategy):
        constraints = [(0, 1)]

    assert Projected().constraints == [(0, 1)]


@pytest.mark.parametrize("name", ["bears_lost_peers", "supports_fault_tolerance"])
def test_fault_tolerance_is_declared_under_either_name(name):
    class Later(FedAvgStrategy):
        pass

    declared = type("Declared", (FedAvgStrategy,), {name: False})
    computed = type(
        "Computed", (FedAvgStrategy,), {name: property(lambda self: not getattr(super(computed, self), name))}
    )
    setattr(Later, name, False)
    setattr(instance := FedAvgStrategy(), name, False)
    assert [each.supports_fault_tolerance for each in (declared(), computed(), Later(), instance)] == [False] * 4
    assert declared.bears_lost_peers is computed().bears_lost_peers is False
    assert getattr(FedAvgStrategy(), name) is True and getattr(FederatedStrategy, name) is False
