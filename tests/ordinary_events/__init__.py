"""Each feature meets each ordinary event that concerns it. `table.py` lists the pairs."""
