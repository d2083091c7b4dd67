"""The engine `mpi`: schedules run as tables of messages, and through shared memory between the ranks of a node.

lowering          a rank's steps as messages and local actions, for any size of data
tables            these as a table for one size and type, in segments that suit the link
protocol          how ranks run tables and compare their calls, and the interpreter that defines the executor
channel, engine   calls in order, with their errors; how a collective gets its table
inquiry           how ranks that disagree find out what each has called
transport         what all this needs of an MPI library

The length of segments changes no sum, so it may follow a measurement of the link. The algorithm must never do so.
"""
