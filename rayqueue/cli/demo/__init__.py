"""`rayqueue demo`: a small pipeline on real data that survives the loss of a leader and of three kinds of workers.

| service | reads | writes |
|---|---|---|
| the producer | | `flights`, and the queue `daily-reports` |
| a consumer group | `flights` | `processed` |
| the stage `add-weather` | `flights` | `enriched` |
| the workers of the queue | `daily-reports` | `reports` |

`services` contains the code that you would write in your own application. `main` runs the demo, and `live` runs its
endless form for the console. `processes` starts and kills processes, `report` checks the result, and `data` loads the
source files.
"""
