"""`rayqueue demo`: a small pipeline on real data that survives the loss of a leader and of a consumer.

| service | reads | writes |
|---|---|---|
| flights producer | | `flights` |
| weather producer | | `weather` |
| delays | `flights` | `delays` |
| wind | `delays`, `weather` | |
| visibility | `flights`, `weather` | |
| a consumer group of three workers | `flights` | `processed` |

`services` contains the code that you would write in your own application. `main` starts the cluster and kills
processes, `report` checks the result, and `data` loads the source files.
"""
