"""The API behind the pages that show the state of the cluster. Each module has the routes of one subject.

The figures come from the sampler, so that a page responds immediately even while a broker hangs. Changes go through
the visitor's admin client.
"""
