/* Runs a lowered schedule: waits, copies, reduces and posts. Defined in mpitrain/engines/shared/protocol.py. */
#define _GNU_SOURCE

#include <sched.h>
#include <stdatomic.h>
#include <sys/uio.h>

#include "executor.h"

typedef struct {
    _Atomic Word call, flag;
    Word signature, element, balance;
} Header;

typedef struct {
    Word offer[2], arrays[2], text_bytes, site_bytes;
    char text[];
} Details;

enum { GO_ON = -1 };                       /* beside the reasons to return */
enum { EQUAL, MISSING, ODD, ALL_BUT_ODD }; /* what the headers of a call say */

INLINE Word acquire(const _Atomic Word *word) { return atomic_load_explicit(word, memory_order_acquire); }
INLINE void release(_Atomic Word *word, Word value) { atomic_store_explicit(word, value, memory_order_release); }

INLINE char *region(const Channel *c, Word rank) { return (char *)(intptr_t)c->regions[rank]; }
INLINE _Atomic Word *retired(const Channel *c, Word rank) { return (_Atomic Word *)region(c, rank); }

INLINE Header *header(const Channel *c, Word rank, Word call) {
    return (Header *)(region(c, rank) + c->slots + (call & (c->depth - 1)) * c->slot_bytes);
}

INLINE Details *details_of(const Channel *c, Word rank) {
    return (Details *)((char *)header(c, rank, c->call) + c->details);
}

static int compare(const Channel *c, Word call) {
    const Header *own = header(c, c->rank, call);
    bool missing = false, odd = false;
    Word element = 0;
    uint64_t balance = 0;
    for (Word rank = 0; rank < c->size; rank++) {
        const Header *other = header(c, rank, call);
        if (acquire(&other->call) != call) {
            missing = true;
            continue;
        }
        odd |= other->signature != own->signature || (element && other->element && other->element != element);
        if (other->element) element = other->element;
        balance += other->balance;
    }
    if (missing) return odd ? ODD : MISSING;
    return odd || balance ? ALL_BUT_ODD : EQUAL;
}

/* Compare and retire this rank's calls up to `last`, as far as all ranks have entered them. */
static int settle(Channel *c, Word last) {
    for (Word call = acquire(retired(c, c->rank)) + 1; call <= last; call++) {
        int found = compare(c, call);
        if (found != EQUAL) return found;
        release(retired(c, c->rank), call);
    }
    return EQUAL;
}

bool is_settled(Channel *c) { return settle(c, c->call - 1) == EQUAL; }

INLINE int blocked_by(int found) { return found == ALL_BUT_ODD ? DIFFERS : WAITING; }

static int until_all_retired(Channel *c, Word call) {
    if (c->all_retired >= call) return GO_ON;
    if (settle(c, c->call - 1) == ALL_BUT_ODD) return DIFFERS;
    Word least = c->call;
    for (Word rank = 0; rank < c->size; rank++) least = smaller(least, acquire(retired(c, rank)));
    c->all_retired = least;
    return least >= call ? GO_ON : WAITING;
}

static void enter(Channel *c, const Call *call, Word flag) {
    Header *own = header(c, c->rank, c->call);
    Details *details = details_of(c, c->rank);
    const Announcement *announced = call->announcement;
    memcpy(details->offer, c->offer, sizeof c->offer);
    details->arrays[0] = (intptr_t)call->input + call->table->shifts[0];
    details->arrays[1] = (intptr_t)call->output + call->table->shifts[1];
    details->text_bytes = announced->text_bytes;
    details->site_bytes = smaller(call->site_bytes, SITE_BYTES);
    memcpy(details->text, announced->text, details->text_bytes);
    memcpy(details->text + details->text_bytes, call->site + call->site_bytes - details->site_bytes,
           details->site_bytes);
    own->signature = announced->signature;
    own->element = announced->element;
    own->balance = announced->balance;
    release(&own->flag, flag);
    release(&own->call, c->call);
    c->entered = true;
}

static int meet(Channel *c, const Call *call) {
    if (c->met == c->call) return GO_ON;
    if (!c->entered) enter(c, call, 0);
    int found = settle(c, c->call - 1);
    if (found == EQUAL) found = compare(c, c->call);
    if (found != EQUAL) return blocked_by(found);
    c->met = c->call;
    return GO_ON;
}

void read_counts(const Channel *c, Word *counts) {
    Size bytes = 2 * c->size * sizeof *counts;
    for (Word rank = 0; rank < c->size; rank++) {
        const Details *details = details_of(c, rank);
        memcpy(counts + 2 * c->size * rank, details->text + details->text_bytes - bytes, bytes);
    }
}

static int by_key(const void *key, const void *mapping) {
    Word wanted = *(const Word *)key, found = ((const Mapping *)mapping)->key;
    return (wanted > found) - (wanted < found);
}

/* Return the address of a rank's position in this process; 0 if Python has not told where that segment is mapped. */
static Word address_at(const Channel *c, Word rank, Word position) {
    Word offset = position & ((INT64_C(1) << OFFSET_BITS) - 1), key = position - offset + rank;
    const Mapping *found = c->mapped ? bsearch(&key, c->mappings, c->mapped, sizeof *found, by_key) : NULL;
    return found ? found->address + offset : 0;
}

/* Meet, and withdraw the offer unless all ranks have made one. Else bind the call to their arrays, as
   `SharedCollective.bind` does in Python. If the table or a mapping is missing, pause for that. */
static int choose(Channel *c, Call *call, Word *addresses) {
    int status = meet(c, call);
    if (status != GO_ON) return status;
    for (Word rank = 0; rank < c->size; rank++) {
        if (details_of(c, rank)->offer[0] > 0) continue;
        c->offer[0] = c->offer[1] = 0;
        return GO_ON;
    }
    if (!c->in_place) return PAUSED;
    for (Word at = 0; at < 2 * c->size; at++) {
        Word position = details_of(c, at / 2)->offer[at % 2];
        if (position != NO_BYTES && !(addresses[at] = address_at(c, at / 2, position))) return PAUSED;
    }
    call->table = c->in_place;
    call->addresses = addresses;
    return GO_ON;
}

static int until_posted(Channel *c, const Call *call, Word rank, Word flag) {
    int status = meet(c, call);
    if (status != GO_ON) return status;
    Word found = acquire(&header(c, rank, c->call)->flag);
    return (found < 0 ? ~found : found) >= flag ? GO_ON : found < 0 ? FAILED : WAITING;
}

static int reserve(Channel *c, const Call *call) {
    Word *used = &c->used[(c->call + c->segment) % BUFFERS];
    int status = GO_ON;
    if (c->segment >= BUFFERS) {
        for (Word rank = 0; rank < c->size && status == GO_ON; rank++)
            status = until_posted(c, call, rank, (c->segment - BUFFERS + 1) * call->table->posts);
    } else if (*used >= c->met && *used < c->call) {
        status = until_all_retired(c, *used);
        if (status == WAITING) status = meet(c, call); /* a rank that has left this call, too, may retire nothing */
    }
    if (status == GO_ON) *used = c->call;
    return status;
}

static int leave(Channel *c, const Call *call) {
    if (c->met == c->call) {
        release(retired(c, c->rank), c->call);
    } else {
        if (!c->entered) enter(c, call, 0);
        atomic_thread_fence(memory_order_seq_cst);
        int found = settle(c, c->call);
        if (found == MISSING && acquire(retired(c, c->rank)) + 1 < c->call && compare(c, c->call) >= ODD) found = ODD;
        if (found >= ODD) return blocked_by(found);
    }
    c->call++;
    c->entered = c->row = c->segment = c->offer[0] = c->offer[1] = 0;
    return DONE;
}

static char *address(const Channel *c, const Call *call, Operand operand) {
    if (operand.memory < 0) return NULL;
    Word rank = operand.memory / SPACES, space = operand.memory % SPACES;
    if (space == STAGING && call->table->in_slot)
        return (char *)header(c, rank, c->call) + call->table->in_slot + operand.offset;
    if (space == STAGING)
        return region(c, rank) + c->buffers + (c->call + c->segment) % BUFFERS * c->buffer_bytes + operand.offset;
    char *base = space == INPUT ? call->input : call->output;
    if (rank != c->rank) base = (char *)(intptr_t)call->addresses[2 * rank + space - INPUT];
    return base + operand.offset + c->segment * call->table->step;
}

/* Let the operating system copy between this rank's array and that of another process. */
static bool transfer(const Channel *c, const Call *call, const Row *row, Size bytes) {
    bool pushes = row->left.memory / SPACES == c->rank;
    Operand far = pushes ? row->target : row->left;
    Word peer = far.memory / SPACES, at = far.offset + c->segment * call->table->step;
    struct iovec here = {address(c, call, pushes ? row->left : row->target), bytes};
    struct iovec there = {(void *)(intptr_t)(details_of(c, peer)->arrays[far.memory % SPACES - INPUT] + at), bytes};
    return (pushes ? process_vm_writev : process_vm_readv)(c->regions[c->size + peer], &here, 1, &there, 1, 0) == bytes;
}

static int act(const Channel *c, const Call *call, const Row *row) {
    const Table *table = call->table;
    Action action = {row->does, table->type, table->op, .weight = row->weight};
    action.bytes = smaller(row->value - c->segment * table->step, table->step);
    if (action.bytes <= 0) return GO_ON;
    if (row->does == TRANSFER) return transfer(c, call, row, action.bytes) ? GO_ON : UNKNOWN;
    action.target = address(c, call, row->target);
    action.also = address(c, call, row->also);
    action.left = address(c, call, row->left);
    action.right = address(c, call, row->right);
    return c->arithmetic(&action) ? GO_ON : UNKNOWN;
}

static int do_row(Channel *c, const Call *call, const Row *row) {
    Word flag = c->segment * call->table->posts + row->value;
    switch (row->does) {
    case POST:
        if (c->entered) {
            release(&header(c, c->rank, c->call)->flag, flag);
        } else {
            enter(c, call, flag);
        }
        return GO_ON;
    case WAIT:
        return until_posted(c, call, row->peer, flag);
    case MEET:
        return meet(c, call);
    case RESERVE:
        return reserve(c, call);
    case LOOP:
        c->segment = (c->segment + 1) * call->table->step < row->value ? c->segment + 1 : 0;
        if (c->segment) c->row = row->peer - 1;
        return GO_ON;
    case PAUSE: {
        int status = meet(c, call);
        return status == GO_ON ? PAUSED : status;
    }
    case LEAVE:
        return leave(c, call);
    default:
        return act(c, call, row);
    }
}

int execute(Channel *c, const Call *given, Word patience) {
    Call call = *given;
    Word addresses[2 * c->size];
    for (Word looks = 0, deadline = 0;;) {
        int status = until_all_retired(c, c->call - c->depth); /* the call that had this slot */
        if (status == GO_ON && c->offer[0] > 0 && call.table != c->in_place) status = choose(c, &call, addresses);
        if (status == GO_ON) status = do_row(c, &call, &call.table->rows[c->row]);
        if (status == GO_ON) {
            c->row++;
            looks = deadline = 0;
        } else if (status != WAITING || !patience) {
            return status;
        } else if (looks++ < c->spins) {
            spin();
        } else {
            Word now = nanoseconds();
            if (!deadline) deadline = now + patience;
            if (now > deadline) return WAITING;
            sched_yield();
        }
    }
}
