"""The operations of the admin client, and their results."""
