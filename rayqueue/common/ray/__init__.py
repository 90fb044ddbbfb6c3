"""The calls to Ray that clients and the deployment share: connecting to Ray, and finding the actors of a cluster.

Every module of this package imports Ray, which takes a second. A client imports them only when it needs them.
"""

from rayqueue.common.util.dependencies import RAY

RAY.require()
