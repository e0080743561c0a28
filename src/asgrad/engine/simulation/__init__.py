"""Discrete-event simulation of asynchronous methods in virtual time, without gradients.

Three terms are used throughout:

- A *slot* is the record that holds a job's state from its assignment until its status is final.
- The *batch* holds the arrived gradients that the next step applies once.
- The *gradient table* holds gradients that a method reuses in several steps. Each of its *entries*
  is a list of gradients with one weight.

The modules, in reading order:

- `simulate`: the public functions, which run a `simulator` to its limits.
- `timeline`: a `simulator` that advances one event at a time, for training in virtual time.
- `event_loop`, `event_queue`, `python_times`: the compiled loop, its priority queue, and its calls
  of time models in plain Python.
- `state_arrays`, `state_storage`, `capacity_checks`: layout, allocation and size checks of the
  server state.
- `decisions`: applies a method's decisions, using `jobs` (job lifecycle), `aggregation` (batch
  and gradient table), `membership` (offline workers) and `link_queue` (the server's link).
- `cost`, `stall_detection`: reject runs that are too large or would never end.
- `gossip`, `gossip_loop`, `gossip_trace`: driver, loops and trace tables of decentralized methods.
- `header`: the trace header.
"""

from asgrad.engine.simulation.cost import Cost
from asgrad.engine.simulation.simulate import expected_cost, simulate

__all__ = ["Cost", "expected_cost", "simulate"]
