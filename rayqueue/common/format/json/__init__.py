"""The JSON form of rows, and its conversion to and from columns."""
