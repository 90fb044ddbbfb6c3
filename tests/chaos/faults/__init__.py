"""The faults that the nemesis can inject. `nemesis.FAULTS` gives each of them its name.

A fault is a function that takes a `FaultContext`. It chooses a target, injects the fault, and returns an `Outcome` with
the evidence that the fault took effect. A fault that has a duration heals before the function returns. Ray and the
cluster restart the processes that a fault has killed.
"""
