"""A client's row, buffers, optimizer state and module attributes, and how they are bound to the module.

Nothing here communicates. Change rows through the bank, which tracks the bound client.

Rows have no padding, so algorithms and checkpoints see exactly P numbers. Before user code runs, `Rows.align` gives
each parameter that is off a 16-byte boundary an aligned copy. Any access to the bound vector through `Rows` or
`ClientBank` writes the copies back and restores the views. So do not keep a row across user code, and align again after
using one.

If each round overwrites the rows (`Algorithm.keeps_rows` is False), only the cohort has rows, and `ClientBank.slot`
maps clients to them. `module/growing_rows.py` widens the rows for unfrozen layers.

On unbinding, `Rows.take_over` copies back tensors whose storage was replaced. The consensus model gets a new vector
instead, because a hook may put the old storage back. `OwnValues` and `GroupEntries` keep other per-client state, and
`ClientLogs` collects `self.log` calls. `ChangeDetector` finds what a turn has changed. `second_pass.isolated` runs code
without side effects. `Results` gathers collections that only grow. `rounds/written.py` propagates changes made to the
consensus model.

`ModelStore` swaps a phase's model into the bank, so local steps need not know of `extra_models`. Auxiliary parameters
are in the rows, as a child of the user's module that exists only while the Trainer runs.

`DeclaredState` stores the algorithm's `shared` and `own` state in at least float32. An undeclared row-sized tensor that
changes raises an error before the first checkpoint, since resuming would lose it.

`Placement` says which device holds each piece of state. The engine moves declared state, so an algorithm does not.
"""
