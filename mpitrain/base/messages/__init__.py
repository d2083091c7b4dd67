"""What we print, and how numbers and users' text appear in it. Any module may import these.

log.py          the logger for notes and warnings
console.py      tables and colours
escaping.py     users' text stays text: in terminals, job scripts and spreadsheets
tracebacks.py   uncaught errors, without our frames
sizes.py        bytes as text
rank_names.py   ranks in words
"""
