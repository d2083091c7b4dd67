"""The names and arguments that earlier releases offered. Any module may import this, so it imports none."""
