"""A pipeline that runs for 30 shortened days without a person.

`pipeline` is the user's deployment script, and `landing` writes its input. `site` has the machines and the services,
`events` disturbs them, and `run` goes through the days. `checker` decides whether the month has passed.
"""
