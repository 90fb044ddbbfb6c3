"""The overload suite: no request and no number of clients makes a process fail over or exhausts its memory."""
