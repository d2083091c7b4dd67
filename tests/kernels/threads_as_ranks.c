/* Runs the calls of a file by the executor, with a thread for each rank. test_executor.py writes the file. */
#define _GNU_SOURCE
#ifdef __x86_64__
#include <emmintrin.h>
#endif
#include <pthread.h>
#include <stdio.h>
#include <unistd.h>

#include "executor.h"

#define LANES 4
#define ARITHMETIC arithmetic
#define PRAGMA(text) _Pragma(#text)
#include "vector.h"
#include "cast.c"
#include "arithmetic.c"

enum { MOST_RANKS = 8, ARRAY_BYTES = 1 << 20 };

typedef struct {
    Word bytes;
    char *data;
} Blob;

/* places: whether input and output are one array; where the result begins; whether the ranks offer their arrays */
typedef struct {
    Blob table, announcement, given, wanted, places;
} Part;

static Word size, calls, layout[6], regions[2 * MOST_RANKS], arrays[2 * MOST_RANKS];
static Part *parts;
static Mapping mappings[2 * MOST_RANKS]; /* every array is a segment */

static Blob read_blob(void) {
    Blob blob;
    if (!fread(&blob.bytes, sizeof(Word), 1, stdin)) exit(2);
    blob.data = malloc(blob.bytes + 1);
    if (blob.bytes && !fread(blob.data, blob.bytes, 1, stdin)) exit(2);
    return blob;
}

/* Every call uses the same arrays, so that a rank that is still in a peer's would race with that peer's next call. */
static void *run_rank(void *number) {
    Word rank = (intptr_t)number;
    Channel channel = {rank,      size,      layout[0], layout[1],  layout[2], layout[3],
                       layout[4], layout[5], 0,         arithmetic, regions,   false,     1};
    channel.mappings = mappings;
    channel.mapped = 2 * size;
    for (Word at = 0; at < calls; at++) {
        const Part *part = &parts[at * size + rank];
        const Word *places = (const Word *)part->places.data;
        Word addresses[2 * MOST_RANKS];
        for (Word each = 0; each < 2 * size; each++) addresses[each] = arrays[places[0] ? each & ~1 : each];
        Call call = {(Table *)part->table.data,   (Announcement *)part->announcement.data, "here",   4,
                     (char *)addresses[2 * rank], (char *)addresses[2 * rank + 1],         addresses};
        if (places[2]) {
            static const Table unused;
            channel.offer[0] = INT64_C(1) << OFFSET_BITS;
            channel.offer[1] = (places[0] ? INT64_C(1) : INT64_C(2)) << OFFSET_BITS;
            channel.in_place = call.table;
            call.table = &unused;
            call.addresses = NULL;
        }
        memcpy(call.input, part->given.data, part->given.bytes);
        int status;
        while ((status = execute(&channel, &call, 1000)) == WAITING) continue;
        if (status != DONE || memcmp(call.output + places[1], part->wanted.data, part->wanted.bytes)) {
            printf("call %d on rank %d: status %d, or a wrong result\n", (int)at, (int)rank, status);
            exit(1);
        }
    }
    return NULL;
}

int main(void) {
    const Word *head = (Word *)read_blob().data;
    size = head[0], calls = head[1];
    memcpy(layout, head + 2, sizeof layout);
    parts = malloc(calls * size * sizeof *parts);
    for (Blob *blob = (Blob *)parts; blob < (Blob *)(parts + calls * size); blob++) *blob = read_blob();
    pthread_t threads[MOST_RANKS];
    for (Word rank = 0; rank < size; rank++) {
        regions[rank] = (intptr_t)calloc(1, layout[4] + BUFFERS * layout[5]);
        regions[size + rank] = getpid();
        for (Word each = 0; each < 2; each++) {
            arrays[2 * rank + each] = (intptr_t)calloc(1, ARRAY_BYTES);
            mappings[each * size + rank] = (Mapping){((each + 1) << OFFSET_BITS) + rank, arrays[2 * rank + each]};
        }
    }
    for (Word rank = 0; rank < size; rank++) pthread_create(&threads[rank], NULL, run_rank, (void *)(intptr_t)rank);
    for (Word rank = 0; rank < size; rank++) pthread_join(threads[rank], NULL);
    printf("%d calls\n", (int)calls);
    return 0;
}
