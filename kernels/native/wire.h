/* The executor of collectives by messages: the state of its channels.

   mpitrain/engines/wire/protocol.py has the same structures, the protocol's invariants, and the definition in Python.
   Nothing here knows a Python object, or the header of an MPI library. */
#pragma once

#include <pthread.h>
#include <stdatomic.h>

#include "executor.h"

enum { MOST_STRANDS = 8, STEP_BITS = 24, ENDED = INT32_MAX };

/* A communicator or a datatype is an int in some libraries and a pointer in others. Both travel in one register. */
typedef int PostMessage(void *data, int count, intptr_t type, int peer, int tag, intptr_t comm, void *request);
typedef int TestRequest(void *request, int *done, void *status);
typedef int Probe(int peer, int tag, intptr_t comm, int *found, void *status);

/* It is at `row` of `segment`, has `posted` requests of which the first are `done`, and is in its `turn` on the node.
 */
typedef struct {
    Word row, segment, posted, done, turn;
} Strand;

/* A channel that the driver has, with `count` calls from number `first` on. It has `ended` so many of them, and has
   `stopped` if the next needs Python. */
typedef struct Driven {
    Channel *channel;
    const Call *calls;
    Word first, count;
    _Atomic Word ended, stopped;
    struct Driven *next;
} Driven;

/* Who moves channels on while Python computes. `wanted` counts the threads that wait for its lock. `news` counts the
   calls that have ended or stopped, of which Python has `heard`. */
typedef struct Driver {
    pthread_mutex_t lock;
    pthread_cond_t woken;
    Driven *channels;
    _Atomic Word wanted;
    _Atomic int news, heard;
    Word over;
} Driver;

typedef struct {
    Channel channel;
    PostMessage *send, *receive;
    TestRequest *test;
    Probe *probe;
    Word comm, byte, tag, frame_bytes;
    char *history, *staging, *next_staging;
    Word staged, chain, stopped, fault, error;
    Strand strands[1 + MOST_STRANDS];
} Wire;

/* As `execute`, for a channel by messages. A wait is a time in which no strand moves. */
int execute_messages(Wire *wire, const Call *call, Word patience);

/* Move on the channels that were handed over, until `end_driver`. Sleep `pause` ns whenever none can move. */
void drive(Driver *driver, Word pause);
void hand_over(Driver *driver, Driven *driven);
void take_back(Driver *driver, Driven *driven);
void end_driver(Driver *driver);

/* Wake the drivers of all ranks of a channel in shared memory. */
void wake_node(const Channel *channel);

/* Sleep until the driver has news, for at most `pause` ns. */
void await_news(Driver *driver, Word pause);
