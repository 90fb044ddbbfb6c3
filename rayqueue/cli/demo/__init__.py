"""`rayqueue demo`: a pipeline on real data that survives the loss of a leader, a worker and the whole cluster.

    CSV files -> source `load` -> `flights` -> stage `predict` -> `predictions` -> sink `save` -> SQLite

`pipeline` contains the code that you would write in your own application. `main` runs it and causes the failures,
`report` checks the result, and `data` loads the flights.
"""
