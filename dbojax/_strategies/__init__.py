"""The strategies that `dbojax.strategies` exports."""
