"""What the two engines of real ranks share: `shared` on one node, and `wire` by messages. Both run tables.

instructions   a rank's program for any size of data, and the shape of one call
rows           the table of one call, and how it is packed for compiled code
channel        calls that run one after the other
routines       blocking calls, works, plans and comparisons
"""
