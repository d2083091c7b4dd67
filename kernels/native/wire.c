/* Runs a table of messages and shared memory, strand by strand. Defined in mpitrain/engines/wire/protocol.py. */
#define _GNU_SOURCE

#include <limits.h>
#include <linux/futex.h>
#include <sched.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "wire.h"

/* What a frame begins with, and what a staging buffer of the node is marked with. */
typedef struct {
    Word chain, element;
} Stamp;

/* `frame` is NULL unless a frame arrives by this request: then it must have the `chain`. */
typedef struct {
    Word handle, receives;
    const Stamp *frame;
    Word chain;
} Request;

/* What a rank shows its node of one strand. */
typedef struct {
    _Atomic Word flag;
    Stamp stamps[BUFFERS];
} Shown;

typedef struct {
    Word call, chain, text_bytes, site_bytes;
    char text[];
} Record;

enum { GO_ON = -1, SHOWN_BYTES = 2 * CACHE_LINE, STATUS_WORDS = 16, SPINNING = 10000 };

INLINE char *region(const Wire *w, Word rank) { return (char *)(intptr_t)w->channel.regions[rank]; }

INLINE Shown *shown(const Wire *w, Word rank, Word strand) {
    return (Shown *)(region(w, rank) + w->channel.slots + strand * SHOWN_BYTES);
}

INLINE char *staging(const Wire *w, Word strand) { return w->staging + strand * w->staged; }

INLINE bool differs(const Stamp *found, Word chain, Word element) {
    return found->chain != chain || (element && found->element && found->element != element);
}

static void enter(Wire *w, const Call *call) {
    Channel *c = &w->channel;
    const Announcement *announced = call->announcement;
    w->chain = (uint64_t)w->chain * UINT64_C(0x9E3779B97F4A7C15) + (uint64_t)announced->signature + 1;
    Record *record = (Record *)(w->history + c->call % c->depth * c->slot_bytes);
    *record = (Record){c->call, w->chain, announced->text_bytes, smaller(call->site_bytes, SITE_BYTES)};
    memcpy(record->text, announced->text, record->text_bytes);
    memcpy(record->text + record->text_bytes, call->site + call->site_bytes - record->site_bytes, record->site_bytes);
    w->staging = w->next_staging, w->staged = call->table->staged;
    for (Word number = 0; number <= call->table->strands; number++) {
        Strand *s = &w->strands[number];
        s->row = number ? call->table->body : 0;
        s->segment = number ? number - 1 : 0;
    }
    c->entered = true;
}

static char *address(const Wire *w, const Call *call, Word number, Operand operand) {
    if (operand.memory < 0) return NULL;
    const Strand *s = &w->strands[number];
    Word rank = operand.memory / SPACES, space = operand.memory % SPACES;
    if (space != STAGING)
        return (space == INPUT ? call->input : call->output) + operand.offset + s->segment * call->table->step;
    if (!rank) return staging(w, number) + operand.offset;
    Word buffer = (number - 1) * BUFFERS + s->turn % BUFFERS;
    return region(w, rank - 1) + w->channel.buffers + buffer * w->channel.buffer_bytes + operand.offset;
}

static int post_message(Wire *w, const Call *call, Word number, const Row *row) {
    Strand *s = &w->strands[number];
    bool receives = row->does == RECV || row->does == RECV_FRAME, framed = row->does >= SEND_FRAME;
    Size bytes = smaller(row->value - s->segment * call->table->step, call->table->step);
    if (!framed && bytes <= 0) return GO_ON;
    char *data = address(w, call, number, receives ? row->target : row->left);
    Request *request = (Request *)staging(w, number) + s->posted;
    *request = (Request){.receives = receives, .chain = (uint64_t)w->chain + (uint64_t)row->weight};
    if (framed) bytes = sizeof(Stamp) + (receives && number ? w->frame_bytes : row->value);
    if (framed && receives) request->frame = (Stamp *)data;
    if (framed && !receives) *(Stamp *)data = (Stamp){request->chain, call->announcement->element};
    int tag = w->tag + 2 * number + framed;
    w->error = (receives ? w->receive : w->send)(data, bytes, w->byte, row->peer, tag, w->comm, &request->handle);
    if (w->error) return FAILED;
    s->posted++;
    return GO_ON;
}

static int await(Wire *w, const Call *call, Word number, Word count) {
    Strand *s = &w->strands[number];
    Word status[STATUS_WORDS]; /* MPI_STATUS_IGNORE differs between libraries */
    while (s->done < (count ? count : s->posted)) {
        Request *request = (Request *)staging(w, number) + s->done;
        int done = false;
        w->error = w->test(&request->handle, &done, status);
        if (!w->error && !done) return WAITING;
        s->done++;
        if (w->error) return FAILED;
        if (request->frame && differs(request->frame, request->chain, call->announcement->element)) return DIFFERS;
    }
    if (!count) s->posted = s->done = 0;
    return GO_ON;
}

INLINE bool has_posted(const Wire *w, Word rank, Word number, Word flag) {
    return atomic_load_explicit(&shown(w, rank, number)->flag, memory_order_acquire) >= flag;
}

static int post_flag(Wire *w, Word number, Word step) {
    Word flag = w->strands[number].turn << STEP_BITS | step;
    atomic_store_explicit(&shown(w, w->channel.rank, number)->flag, flag, memory_order_release);
    return GO_ON;
}

static int reserve(Wire *w, const Call *call, Word number) {
    Strand *s = &w->strands[number];
    for (Word rank = 0; rank < w->channel.size; rank++)
        if (!has_posted(w, rank, number, s->turn << STEP_BITS)) return WAITING;
    shown(w, w->channel.rank, number)->stamps[++s->turn % BUFFERS] = (Stamp){w->chain, call->announcement->element};
    return post_flag(w, number, 0);
}

static int until_posted(Wire *w, const Call *call, Word number, const Row *row) {
    Word turn = w->strands[number].turn;
    if (!has_posted(w, row->peer, number, turn << STEP_BITS | row->value)) return WAITING;
    const Stamp *found = &shown(w, row->peer, number)->stamps[turn % BUFFERS];
    return differs(found, w->chain, call->announcement->element) ? DIFFERS : GO_ON;
}

static int act(const Wire *w, const Call *call, Word number, const Row *row) {
    const Table *table = call->table;
    Action action = {row->does, table->type, table->op, .weight = row->weight};
    action.bytes = smaller(row->value - w->strands[number].segment * table->step, table->step);
    if (action.bytes <= 0) return GO_ON;
    action.target = address(w, call, number, row->target);
    action.also = address(w, call, number, row->also);
    action.left = address(w, call, number, row->left);
    action.right = address(w, call, number, row->right);
    return w->channel.arithmetic(&action) ? GO_ON : UNKNOWN;
}

static int do_row(Wire *w, const Call *call, Word number, const Row *row) {
    switch (row->does) {
    case SEND:
    case RECV:
    case SEND_FRAME:
    case RECV_FRAME:
        return post_message(w, call, number, row);
    case AWAIT:
        return await(w, call, number, row->value);
    case AFTER:
        return w->strands[0].row > row->value ? GO_ON : WAITING;
    case RESERVE:
        return reserve(w, call, number);
    case POST:
        return post_flag(w, number, row->value);
    case WAIT:
        return until_posted(w, call, number, row);
    default:
        return act(w, call, number, row);
    }
}

/* Run a strand until it must wait, or to the end of its segment. */
static int run_strand(Wire *w, const Call *call, Word number, bool *moved) {
    const Table *table = call->table;
    Strand *s = &w->strands[number];
    for (; table->rows[s->row].does != LOOP; s->row++) {
        int status = do_row(w, call, number, &table->rows[s->row]);
        if (status != GO_ON) return status;
        *moved = true;
    }
    s->segment += table->strands;
    s->row = s->segment * table->step < table->rows[s->row].value ? table->body : ENDED;
    *moved = true;
    return s->row == ENDED ? DONE : WAITING;
}

/* Give each strand one turn. */
static int run_strands(Wire *w, const Call *call, bool *moved) {
    if (w->fault) return w->fault;
    if (!w->channel.entered) enter(w, call);
    int result = DONE;
    for (Word number = 0; number <= call->table->strands; number++) {
        int status = w->strands[number].row == ENDED ? DONE : run_strand(w, call, number, moved);
        if (status > WAITING) {
            w->stopped = number;
            return w->fault = status;
        }
        if (status == WAITING) result = WAITING;
    }
    if (result == DONE) w->channel.call++, w->channel.entered = false;
    return result;
}

/* Other ranks may wait for a message of the program's own, which moves only while this rank calls the library. */
static void keep_library_moving(Wire *w, const Call *call) {
    Word status[STATUS_WORDS];
    for (Word number = 0; number <= call->table->strands; number++)
        if (w->strands[number].posted) return;
    w->probe(0, w->tag, w->comm, &(int){0}, status);
}

int execute_messages(Wire *w, const Call *call, Word patience) {
    for (Word since = 0;;) {
        bool moved = false;
        int status = run_strands(w, call, &moved);
        if (status != WAITING || (!moved && !patience)) return status;
        if (moved) {
            since = 0;
            continue;
        }
        Word now = nanoseconds();
        if (!since) since = now;
        if (now - since > patience) return WAITING;
        if (now - since > 10 * SPINNING) keep_library_moving(w, call);
        if (w->channel.spins && now - since < SPINNING) {
            spin();
        } else {
            sched_yield();
        }
    }
}

/* The driver. It also runs channels in shared memory. */

enum { SPINS_FOR_SLEEPERS = 8 }; /* how many rounds of spinning it takes another rank's driver to wake up */

static void lock(Driver *d) {
    d->wanted++;
    pthread_mutex_lock(&d->lock);
    d->wanted--;
}

static void unlock_and_wake(Driver *d) {
    pthread_mutex_unlock(&d->lock);
    pthread_cond_signal(&d->woken);
}

static void sleep_on(void *word, int value, Word pause) {
    syscall(SYS_futex, word, FUTEX_WAIT, value, &(struct timespec){0, pause}, NULL, 0);
}

static void wake_all_on(void *word) { syscall(SYS_futex, word, FUTEX_WAKE, INT_MAX, NULL, NULL, 0); }

/* Return the word in shared memory on which the drivers of a node sleep. Its value does not matter. */
INLINE int *bell_of(const Channel *c) { return (int *)(intptr_t)c->regions[0]; }

void wake_node(const Channel *c) { wake_all_on(bell_of(c)); }

/* Return true if all ranks of a node have entered a call, so that it only waits for those that sleep. */
INLINE bool has_met(const Channel *c) { return !c->by_messages && c->met == c->call; }

void hand_over(Driver *d, Driven *driven) {
    lock(d);
    Driven **last = &d->channels;
    while (*last) last = &(*last)->next;
    *last = driven, driven->next = NULL;
    unlock_and_wake(d);
}

void take_back(Driver *d, Driven *driven) {
    lock(d);
    Driven **at = &d->channels;
    while (*at && *at != driven) at = &(*at)->next;
    if (*at) *at = driven->next;
    pthread_mutex_unlock(&d->lock);
}

void end_driver(Driver *d) {
    lock(d);
    d->over = true;
    unlock_and_wake(d);
}

void await_news(Driver *d, Word pause) {
    sleep_on(&d->news, d->heard, pause);
    d->heard = d->news;
}

/* Move a call in shared memory on. It never yields the core, which the program would keep for milliseconds. */
static int run_shared(Channel *c, const Call *call) {
    Word row = c->row, segment = c->segment;
    int status = execute(c, call, has_met(c) ? -1 : 0);
    if (status != WAITING || !has_met(c)) return status;
    if (c->row != row || c->segment != segment) wake_node(c);
    for (int spins = 0; spins < SPINS_FOR_SLEEPERS && status == WAITING; spins++) status = execute(c, call, -1);
    return status;
}

void drive(Driver *d, Word pause) {
    pthread_mutex_lock(&d->lock);
    while (!d->over) {
        bool moved = false, waiting = false;
        int silent = 0, *bell = &silent;
        for (Driven *each = d->channels; each; each = each->next) {
            if (each->ended == each->count || each->stopped) continue;
            Channel *c = each->channel;
            const Call *call = &each->calls[each->ended];
            int status = c->by_messages ? run_strands((Wire *)c, call, &moved) : run_shared(c, call);
            waiting = true;
            if (status == WAITING) {
                if (!c->by_messages) bell = bell_of(c);
                continue;
            }
            ++*(status == DONE ? &each->ended : &each->stopped);
            moved = true;
            d->news++;
            wake_all_on(&d->news);
        }
        if (!waiting) {
            pthread_cond_wait(&d->woken, &d->lock);
        } else if (!moved || d->wanted) {
            int value = *(volatile int *)bell;
            pthread_mutex_unlock(&d->lock);
            sleep_on(bell, value, pause);
            pthread_mutex_lock(&d->lock);
        }
    }
    d->over = false; /* another thread may go on with the same channels */
    pthread_mutex_unlock(&d->lock);
}
