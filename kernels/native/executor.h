/* The executor of collectives in shared memory: its tables, and the state of a channel.

   mpitrain/engines/executor/ has the same structures, and mpitrain/engines/shared/protocol.py the protocol's
   invariants and the definition of `execute` in Python. Nothing here knows a Python object. */
#pragma once

#include <time.h>

#include "kernel.h"

typedef int64_t Word;

enum {
    SEND = -6,
    RECV,
    SEND_FRAME,
    RECV_FRAME,
    AWAIT,
    AFTER,
    POST,
    WAIT,
    MEET,
    RESERVE,
    LOOP,
    PAUSE,
    LEAVE,
    TRANSFER,
    COPY,
    STREAM,
    COMBINE,
    SCALE,
    MIX,
    DIVIDE
};                                                        /* what a row does */
enum { DONE, WAITING, PAUSED, DIFFERS, FAILED, UNKNOWN }; /* why `execute` returns */
enum { STAGING, INPUT, OUTPUT, SPACES };
enum { OTHER_OP, SUM, PROD, MIN, MAX };
enum { OTHER_TYPE, I8, U8, I16, U16, I32, U32, I64, U64, F16, BF16, F32, F64 };
enum { BUFFERS = 2, SITE_BYTES = 256 };
enum { NO_BYTES = 1, OFFSET_BITS = 40 }; /* the position of an empty array; the bits of a position that count bytes */

typedef struct {
    Word memory; /* SPACES * rank + space; -1: the row has no such operand */
    Word offset;
} Operand;

typedef struct {
    Word does, peer, value;
    Operand target, also, left, right;
    double weight;
} Row;

typedef struct {
    Word step;    /* bytes of each chunk in one segment */
    Word posts;   /* by how much flags grow in one segment */
    Word in_slot; /* where in the slot data are staged; 0: in the buffers */
    Word type, op, input_bytes, output_bytes, shifts[2];
    Word strands, body, staged; /* of a table of messages */
    Row rows[];
} Table;

typedef struct {
    Word signature, element, balance, text_bytes;
    char text[];
} Announcement;

/* One row on one segment. `target` and `also` get the result. Either may be an operand; no others overlap. */
typedef struct {
    Word does, type, op;
    char *target, *also;
    const char *left, *right;
    Size bytes;
    double weight;
} Action;

/* Do it; return false, with nothing done, for a type or an operation that only Python knows. Each path has one. */
typedef bool Arithmetic(const Action *action);

/* Where this process has mapped a segment of a rank. `key` is the position of its first byte, plus that rank. */
typedef struct {
    Word key, address;
} Mapping;

typedef struct {
    Word rank, size, depth, slots, slot_bytes, details, buffers, buffer_bytes, spins;
    Arithmetic *arithmetic;
    const Word *regions; /* the address of each rank's; then each rank's process number */
    Word by_messages;    /* it is the beginning of a Wire */
    Word call, entered, met, all_retired, row, segment, used[BUFFERS], offer[2];
    const Table *in_place;   /* runs instead of the call's table if all ranks make an offer; may be NULL */
    const Mapping *mappings; /* sorted by key */
    Word mapped;             /* how many they are */
} Channel;

typedef struct {
    const Table *table;
    const Announcement *announcement;
    const char *site;
    Size site_bytes;
    char *input, *output;
    const Word *addresses; /* of every rank's input and output, if the table works in place; else NULL */
} Call;

INLINE Word nanoseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

INLINE void spin(void) {
#if defined(__x86_64__)
    __builtin_ia32_pause();
#elif defined(__aarch64__)
    __asm__ volatile("yield");
#endif
}

/* Compare the calls that this rank has left; return true if all ranks have made the same. */
bool is_settled(Channel *channel);

/* Copy the counts that each rank gives to each and wants from each: they end its announcement. The ranks have met. */
void read_counts(const Channel *channel, Word *counts);

/* Go on with the channel's call until it is done, needs Python, or has waited for `patience` ns in one place.
   With a negative patience it only spins. */
int execute(Channel *channel, const Call *call, Word patience);
