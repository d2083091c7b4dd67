/* From a call in Python to the executor: the cache of calls, and the flight record.

   Defined in mpitrain/engines/cache.py and mpitrain/engines/watch/recorder.py. All state belongs to Python: each
   function is bound to a tuple of it (`bind_function`). */
#define Py_LIMITED_API 0x030B0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include <time.h>

#include "formulas.h"
#include "wire.h"

#define ITEM PyTuple_GetItem

static PyObject *DTYPE, *F_BACK, *F_LASTI; /* names of attributes */

/* The flight record */

enum { ENTRY_WORDS = 5 };
static const Word STARTED = INT64_C(1) << 31;

typedef struct {
    Word *ring, words, at;
} Cursor;

/* The recorder keeps all these objects alive. `site` is that of the instruction `lasti` of `code`. */
typedef struct {
    Word kind, count, collective, *collectives;
    Cursor *cursor;
    PyObject *sites, *find_site, *code, *site;
    Word lasti;
} Note;

static Word time_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

/* Return a borrowed value of the dict, or NULL. Gives up the key, which may be NULL. */
static PyObject *lookup(PyObject *dict, PyObject *key) {
    PyObject *found = key ? PyDict_GetItemWithError(dict, key) : NULL;
    Py_XDECREF(key);
    return found;
}

/* Return the number and the text of the line of the program that makes this call. */
static PyObject *site_of_caller(Note *note) {
    PyObject *frame = Py_XNewRef((PyObject *)PyEval_GetFrame()), *site = NULL;
    while (frame && frame != Py_None) {
        PyObject *code = (PyObject *)PyFrame_GetCode((PyFrameObject *)frame);
        Py_DECREF(code); /* the frame has it */
        PyObject *lines = code == note->code ? NULL : lookup(note->sites, PyLong_FromVoidPtr(code));
        if (lines != Py_None) {
            PyObject *place = PyObject_GetAttr(frame, F_LASTI);
            Word lasti = place ? PyLong_AsLong(place) : -1;
            if (code == note->code && lasti == note->lasti) {
                site = note->site;
            } else if (place && (lines || (lines = lookup(note->sites, PyLong_FromVoidPtr(code)))) &&
                       (site = PyDict_GetItemWithError(lines, place))) {
                note->code = code, note->lasti = lasti, note->site = site;
            }
            Py_XDECREF(place);
            break;
        }
        PyObject *back = PyObject_GetAttr(frame, F_BACK);
        Py_DECREF(frame);
        frame = back;
    }
    if (site || PyErr_Occurred()) {
        Py_XINCREF(site);
    } else {
        site = PyObject_CallFunctionObjArgs(note->find_site, frame ? frame : Py_None, NULL);
    }
    Py_XDECREF(frame);
    return site;
}

/* Write an entry, and return its first word's place in the ring. */
static Word record(const Note *note, PyObject *site) {
    Cursor *cursor = note->cursor;
    cursor->at = cursor->at + ENTRY_WORDS < cursor->words ? cursor->at + ENTRY_WORDS : 0;
    *note->collectives += note->collective;
    Word entry[] = {note->kind | PyLong_AsLongLong(ITEM(site, 0)) << 32, *note->collectives, note->count, time_ns(), 0};
    memcpy(cursor->ring + cursor->at, entry, sizeof entry);
    return cursor->at;
}

static PyObject *begin(PyObject *bound, PyObject *nothing) {
    (void)nothing;
    Note *note = PyLong_AsVoidPtr(ITEM(bound, 0));
    PyObject *site = site_of_caller(note);
    if (!site) return NULL;
    Word at = record(note, site);
    Py_DECREF(site);
    return PyLong_FromLongLong(at);
}

static PyObject *end(PyObject *bound, PyObject *place) {
    const Note *note = PyLong_AsVoidPtr(ITEM(bound, 0));
    Word at = PyLong_AsLongLong(place);
    if (at < 0 || at + ENTRY_WORDS > note->cursor->words) return PyErr_Format(PyExc_ValueError, "no entry %R", place);
    note->cursor->ring[at + ENTRY_WORDS - 1] = time_ns();
    return Py_NewRef(Py_None);
}

/* The executor */

static const Py_buffer NO_BUFFER;

enum { OFFERING_RANGES, OFFERING_TABLE, OFFERING_BY_COUNTS };
enum { RANGE_ADDRESS, RANGE_BYTES, RANGE_POSITION };

/* Return the position of an array in the arena; 0 if it is elsewhere. */
static Word position_of(PyObject *ranges, const Py_buffer *array) {
    if (!array->len) return NO_BYTES;
    for (Py_ssize_t at = 0, count = PyList_Size(ranges); at < count; at++) {
        PyObject *range = PyList_GetItem(ranges, at);
        size_t offset = (uintptr_t)array->buf - PyLong_AsSize_t(ITEM(range, RANGE_ADDRESS));
        if (offset < PyLong_AsSize_t(ITEM(range, RANGE_BYTES)))
            return PyLong_AsLongLong(ITEM(range, RANGE_POSITION)) + offset;
    }
    return 0;
}

/* Defined by `offer_of` in mpitrain/engines/shared/channel.py. */
static void make_offer(Channel *channel, PyObject *ranges, const Py_buffer *input, const Py_buffer *output) {
    Word first = position_of(ranges, input), second = first ? position_of(ranges, output) : 0;
    channel->offer[0] = second ? first : 0;
    channel->offer[1] = second;
}

/* Return NULL if the call offers nothing, or its table in place has not been made. */
static const Table *table_in_place(PyObject *offering) {
    PyObject *packed = offering == Py_None ? NULL : ITEM(offering, OFFERING_TABLE);
    return packed && PyByteArray_Size(packed) ? (const Table *)PyByteArray_AsString(packed) : NULL;
}

INLINE bool fits(const Table *table, const Py_buffer *input, const Py_buffer *output) {
    return table->input_bytes <= input->len && table->output_bytes <= output->len;
}

/* Run the executor, without the GIL unless the call is small. */
static int proceed(Channel *channel, const Call *call, Word patience) {
    bool small = call->table->in_slot && channel->offer[0] <= 0; /* a few bytes take less than the GIL does */
    int status = small ? execute(channel, call, -llabs(patience)) : WAITING;
    if (status != WAITING || (small && patience <= 0)) return status;
    PyThreadState *state = PyEval_SaveThread();
    status =
        channel->by_messages ? execute_messages((Wire *)channel, call, patience) : execute(channel, call, patience);
    PyEval_RestoreThread(state);
    return status;
}

/* Meet the other ranks of an alltoall, and go on with the table for all their counts. Pause if no formula gives it. */
static int proceed_by_counts(Channel *channel, Call *call, PyObject *formulas, Word patience) {
    int status = channel->row ? PAUSED : proceed(channel, call, patience);
    if (status != PAUSED || channel->offer[0] > 0 || !PyList_Size(formulas)) return status;
    Word counts[2 * channel->size * channel->size];
    read_counts(channel, counts);
    PyObject *solution = solve(formulas, counts, sizeof counts / sizeof *counts);
    if (!solution) return PAUSED;
    call->table = (const Table *)PyBytes_AsString(filled_in(solution, 0));
    status = proceed(channel, call, patience);
    Py_DECREF(solution);
    return status;
}

/* Return what `execute` returns, or -1 with an exception. `table`, `announcement` and `site` are bytes, and `offering`
   is an `Offering` or None. */
static int run(Channel *channel, PyObject *table, PyObject *announcement, PyObject *site, const Py_buffer *input,
               const Py_buffer *output, const Word *addresses, PyObject *offering, Word patience) {
    Call call = {.input = input->buf, .output = output->buf, .addresses = addresses};
    call.table = (const Table *)PyBytes_AsString(table);
    call.announcement = (const Announcement *)PyBytes_AsString(announcement);
    if (!call.table || !call.announcement || PyBytes_AsStringAndSize(site, (char **)&call.site, &call.site_bytes))
        return -1;
    const Table *in_place = channel->in_place = table_in_place(offering);
    if (!fits(call.table, input, output) || (in_place && !fits(in_place, input, output))) {
        PyErr_SetString(PyExc_ValueError, "execute: the table is for larger arrays");
        return -1;
    }
    if (offering != Py_None && !channel->entered) make_offer(channel, ITEM(offering, OFFERING_RANGES), input, output);
    int status = offering != Py_None && call.table->rows[0].does == PAUSE
                     ? proceed_by_counts(channel, &call, ITEM(offering, OFFERING_BY_COUNTS), patience)
                     : proceed(channel, &call, patience);
    /* An exception may end the call before it has entered, and the next one must not find its offer. */
    if (offering != Py_None && !channel->entered) channel->offer[0] = channel->offer[1] = 0;
    return status;
}

static PyObject *execute_table(PyObject *bound, PyObject *arguments) {
    PyObject *table, *announcement, *site, *arrays[2], *addresses, *offering = Py_None;
    long long patience;
    if (!PyArg_ParseTuple(arguments, "LSSSOOS|O", &patience, &table, &announcement, &site, &arrays[0], &arrays[1],
                          &addresses, &offering))
        return NULL;
    Py_buffer buffers[2] = {NO_BUFFER, NO_BUFFER};
    int status = 0;
    for (int i = 0; i < 2 && !status; i++)
        if (arrays[i] != Py_None) status = PyObject_GetBuffer(arrays[i], &buffers[i], PyBUF_SIMPLE);
    if (!status)
        status = run(PyLong_AsVoidPtr(ITEM(bound, 0)), table, announcement, site, &buffers[0], &buffers[1],
                     (const Word *)PyBytes_AsString(addresses), offering, patience);
    for (int i = 0; i < 2; i++) PyBuffer_Release(&buffers[i]);
    return status < 0 ? NULL : PyLong_FromLong(status);
}

static PyObject *settled(PyObject *bound, PyObject *nothing) {
    (void)nothing;
    return PyBool_FromLong(!PyList_Size(ITEM(bound, 1)) && is_settled(PyLong_AsVoidPtr(ITEM(bound, 0))));
}

/* The driver. Its state is a bytearray, and each function waits for its lock without the GIL. */

enum { NEW_DRIVER, DRIVE, HAND_OVER, TAKE_BACK, AWAIT_NEWS, WAKE_NODE, END_DRIVER };

static PyObject *tell_driver(PyObject *bound, PyObject *argument) {
    long verb = PyLong_AsLong(ITEM(bound, 1));
    Word value = PyLong_AsLongLong(argument);
    if (PyErr_Occurred() || (verb == NEW_DRIVER && PyByteArray_Resize(ITEM(bound, 0), sizeof(Driver)))) return NULL;
    Driver *driver = (Driver *)PyByteArray_AsString(ITEM(bound, 0));
    PyThreadState *state = PyEval_SaveThread();
    if (verb == NEW_DRIVER) *driver = (Driver){.lock = PTHREAD_MUTEX_INITIALIZER, .woken = PTHREAD_COND_INITIALIZER};
    if (verb == DRIVE) drive(driver, value);
    if (verb == HAND_OVER) hand_over(driver, (Driven *)(intptr_t)value);
    if (verb == TAKE_BACK) take_back(driver, (Driven *)(intptr_t)value);
    if (verb == AWAIT_NEWS) await_news(driver, value);
    if (verb == WAKE_NODE) wake_node((Channel *)(intptr_t)value);
    if (verb == END_DRIVER) end_driver(driver);
    PyEval_RestoreThread(state);
    return Py_NewRef(Py_None);
}

/* The cache */

enum { CACHE_RECENT, CACHE_MISSED, CACHE_NDARRAY, CACHE_UNDER_WAY, CACHE_OBSERVERS, CACHE_INTEGER, CACHE_COUNTS };
enum { RECENT_IDENTITY, RECENT_AGAIN, RECENT_SHORTCUT, RECENT_FORMULAS = RECENT_AGAIN };
enum { OWNER_SHORTCUT, OWNER_AGAIN };
enum { FILLED_RESULT, FILLED_TABLE, FILLED_ANNOUNCEMENT, FILLED_IN_PLACE };
enum { MOST_ARRAYS = 2, MOST_DEPTH = 4, MOST_WORDS = 1024 };
enum { IS_INT = 1, IS_BUFFER, IS_ARRAY, IS_LIST, IS_TUPLE, IS_TEXT, IS_NAMED, IS_SIZE, IS_END }; /* no addresses */

typedef struct {
    Channel *channel;
    Note *note;
    Word patience, source, target, result;
    PyObject *queue, *errors, *table, *announcement, *addresses, *given_up, *resume, *offering, *allocate, *part, *then;
    PyObject *finished;
} Shortcut;

/* A call's arguments: the buffers among them, its sizes, and words that tell it from every other kind of call.
   Those words and then the sizes are its identity. It has a `solution` if a formula serves it. */
typedef struct {
    PyObject *const *values, *names, *cache, *solution;
    Py_ssize_t given;
    PyTypeObject *ndarray;
    int arrays, words, size_count;
    bool overlaps;
    Py_buffer buffers[MOST_ARRAYS + 1]; /* one may be allocated */
    Word identity[2 * MOST_WORDS], sizes[MOST_WORDS];
} Arguments;

INLINE bool add(Arguments *a, Word word) { return a->words < MOST_WORDS && (a->identity[a->words++] = word, true); }

INLINE bool add_size(Arguments *a, Word size) {
    return a->size_count < MOST_WORDS && (a->sizes[a->size_count++] = size, true);
}

INLINE bool is_aligned(const Py_buffer *buffer) {
    return !((uintptr_t)buffer->buf & ((buffer->itemsize & -buffer->itemsize) - 1) & 15);
}

static bool identify_array(Arguments *a, PyObject *array, bool is_buffer) {
    Py_buffer *buffer = &a->buffers[a->arrays];
    if ((is_buffer && a->arrays == MOST_ARRAYS) || PyObject_GetBuffer(array, buffer, PyBUF_ND)) return false;
    PyObject *dtype = PyObject_GetAttr(array, DTYPE);
    Py_XDECREF(dtype); /* the array has it */
    bool done = dtype && add(a, is_buffer ? IS_BUFFER : IS_ARRAY) && add(a, (intptr_t)dtype) &&
                (is_buffer ? add(a, buffer->readonly) && add_size(a, buffer->len)
                           : add(a, buffer->len) && add(a, buffer->ndim));
    if (is_buffer) {
        a->arrays++;
        return done && is_aligned(buffer);
    }
    Size each = buffer->itemsize == sizeof(int32_t) ? sizeof(int32_t) : sizeof(Word);
    for (Size at = 0; done && at < buffer->len; at += each) {
        Word word = 0;
        memcpy(&word, (char *)buffer->buf + at, smaller(buffer->len - at, each));
        done = add_size(a, each == sizeof word ? word : (int32_t)word);
    }
    PyBuffer_Release(buffer);
    return done;
}

static bool identify_text(Arguments *a, PyObject *text) {
    Py_ssize_t bytes;
    const char *letters = PyUnicode_AsUTF8AndSize(text, &bytes);
    if (!letters || !add(a, IS_TEXT) || !add(a, bytes) || bytes / 8 >= MOST_WORDS - a->words) return false;
    a->identity[a->words + bytes / 8] = 0;
    memcpy(a->identity + a->words, letters, bytes);
    a->words += bytes / 8 + 1;
    return true;
}

/* Add the words of a value: those of `key_of`, but objects other than texts count by identity.
   False if the call can have no key. */
static bool identify(Arguments *a, PyObject *value, int depth, bool may_be_buffer) {
    PyTypeObject *type = Py_TYPE(value);
    if (type == a->ndarray) return identify_array(a, value, may_be_buffer);
    if (type == &PyUnicode_Type && value != a->values[0]) return identify_text(a, value); /* not the method's name */
    if (type == &PyLong_Type || (depth && PyType_IsSubtype(type, (PyTypeObject *)ITEM(a->cache, CACHE_INTEGER)))) {
        Word number = PyLong_AsLongLong(value);
        if (number == -1 && PyErr_Occurred()) return false;
        return depth ? add(a, IS_SIZE) && add_size(a, number) : add(a, IS_INT) && add(a, number);
    }
    if (type != &PyList_Type && type != &PyTuple_Type) return add(a, (intptr_t)value);
    Py_ssize_t length = PySequence_Size(value);
    bool done = depth < MOST_DEPTH && add(a, type == &PyList_Type ? IS_LIST : IS_TUPLE) && add(a, length);
    for (Py_ssize_t i = 0; done && i < length; i++)
        done = identify(a, type == &PyList_Type ? PyList_GetItem(value, i) : ITEM(value, i), depth + 1, !depth && !i);
    return done;
}

/* Return true if this argument is an array of counts. */
static bool is_counts(const Arguments *a, Py_ssize_t at) {
    if (Py_TYPE(a->values[at]) != a->ndarray || (at == 1 && a->given > 1)) return false;
    PyObject *places = PyDict_GetItem(ITEM(a->cache, CACHE_COUNTS), a->values[0]);
    if (!places) return false;
    PyObject *place = at < a->given ? PyLong_FromSsize_t(at) : Py_NewRef(ITEM(a->names, at - a->given));
    bool found = place && PySet_Contains(places, place) > 0;
    Py_XDECREF(place);
    return found;
}

static bool identify_call(Arguments *a) {
    bool done = true;
    for (Py_ssize_t at = 0, all = a->given + (a->names ? PyTuple_Size(a->names) : 0); done && at < all; at++) {
        if (at >= a->given) done = add(a, IS_NAMED) && add(a, (intptr_t)ITEM(a->names, at - a->given));
        done = done && identify(a, a->values[at], 0, !is_counts(a, at));
    }
    if (!done || a->arrays < 2) return done;
    Size apart = (uintptr_t)a->buffers[1].buf - (uintptr_t)a->buffers[0].buf;
    a->overlaps = -a->buffers[1].len < apart && apart < a->buffers[0].len;
    return !a->overlaps || (add(a, 0) && add(a, apart));
}

/* Return the recent call that has the first `words` of this identity, or NULL. It is at `place`, or beside it. */
static PyObject *find(const Arguments *a, int words, Py_ssize_t *place) {
    PyObject *recent = ITEM(a->cache, CACHE_RECENT);
    uint64_t hash = 0;
    for (int i = 0; i < words; i++) hash = ((hash << 7 | hash >> 57) ^ a->identity[i]) * 0x9E3779B97F4A7C15u;
    *place = hash >> 40 & (PyList_Size(recent) - 1);
    for (int beside = 0; beside < 2; beside++) {
        PyObject *found = PyList_GetItem(recent, *place ^ beside);
        char *identity;
        Py_ssize_t bytes;
        if (found != Py_None && !PyBytes_AsStringAndSize(ITEM(found, RECENT_IDENTITY), &identity, &bytes) &&
            bytes == words * (Size)sizeof(Word) && !memcmp(identity, a->identity, bytes))
            return found;
    }
    return NULL;
}

/* Return function(first, arguments by position, arguments by name), and give up `first`. If that is NULL, return what
   the function returns for the arguments themselves, without the name of the call. */
static PyObject *call_python(PyObject *function, PyObject *first, const Arguments *a) {
    Py_ssize_t skipped = !first;
    PyObject *given = PyTuple_New(a->given - skipped), *named = PyDict_New(), *result = NULL;
    for (Py_ssize_t i = skipped; given && i < a->given; i++)
        PyTuple_SetItem(given, i - skipped, Py_NewRef(a->values[i]));
    for (Py_ssize_t i = 0; named && a->names && i < PyTuple_Size(a->names); i++)
        if (PyDict_SetItem(named, ITEM(a->names, i), a->values[a->given + i])) Py_CLEAR(named);
    if (given && named)
        result = first ? PyObject_CallFunctionObjArgs(function, first, given, named, NULL)
                       : PyObject_Call(function, given, named);
    Py_XDECREF(first);
    Py_XDECREF(given);
    Py_XDECREF(named);
    return result;
}

static bool may_take(const Shortcut *s, PyObject *cache) {
    return s && !(PyList_Size(ITEM(cache, CACHE_UNDER_WAY)) || PyList_Size(ITEM(cache, CACHE_OBSERVERS)) ||
                  s->channel->entered || s->channel->row || PyList_Size(s->queue) || PyList_Size(s->errors));
}

INLINE const Py_buffer *buffer_at(const Arguments *a, Word at) {
    return 0 <= at && at < a->arrays ? &a->buffers[at] : &NO_BUFFER;
}

INLINE PyObject *array_of(const Py_buffer *buffer) { return buffer->obj ? buffer->obj : Py_None; }

static bool allocate(PyObject *length_and_dtype, Arguments *a) {
    PyObject *made = PyObject_Call((PyObject *)a->ndarray, length_and_dtype, NULL);
    bool done = made && PyObject_GetBuffer(made, &a->buffers[a->arrays], PyBUF_ND) == 0;
    a->arrays += done;
    Py_XDECREF(made);
    return done;
}

static PyObject *result_of(const Shortcut *s, const Arguments *a) {
    if (s->then != Py_None) return call_python(s->then, NULL, a);
    const Py_buffer *buffer = buffer_at(a, s->result);
    if (s->part == Py_None) return Py_NewRef(array_of(buffer));
    PyObject *flat = buffer->ndim == 1 ? Py_NewRef(buffer->obj) : PyObject_CallMethod(array_of(buffer), "ravel", NULL);
    PyObject *part = flat ? PyObject_GetItem(flat, s->part) : NULL;
    Py_XDECREF(flat);
    return part;
}

/* Keep the arrays of a call that an exception has left under way. */
static void keep_arrays(PyObject *list, const Arguments *a) {
    for (int i = 0; i < a->arrays; i++) PyList_Append(list, a->buffers[i].obj);
}

/* Return the work of a call that was only to start. Its entry in the flight record is `at`. */
static PyObject *work_of(const Shortcut *s, const Arguments *a, int status, Word at, PyObject *site) {
    Word *entry = s->note->cursor->ring + at;
    entry[0] |= STARTED;
    PyObject *result = status < 0 ? NULL : result_of(s, a), *number = NULL, *work = NULL;
    PyObject *input = array_of(buffer_at(a, s->source)), *output = array_of(buffer_at(a, s->target));
    if (result && status == DONE) {
        entry[ENTRY_WORDS - 1] = time_ns();
        number = PyFloat_FromDouble(1e-9 * (entry[ENTRY_WORDS - 1] - entry[ENTRY_WORDS - 2]));
        work = number ? PyObject_CallFunctionObjArgs(s->finished, result, number, a->solution, NULL) : NULL;
    } else if (result && (number = PyLong_FromLongLong(at))) {
        work = PyObject_CallFunctionObjArgs(s->resume, input, output, site, result, number, a->solution, NULL);
    }
    if (!work && s->channel->entered) keep_arrays(s->given_up, a);
    Py_XDECREF(result);
    Py_XDECREF(number);
    return work;
}

static PyObject *take(const Shortcut *s, Arguments *a) {
    if (s->allocate != Py_None && !allocate(s->allocate, a)) return NULL;
    PyObject *site = site_of_caller(s->note);
    if (!site) return NULL;
    const Py_buffer *input = buffer_at(a, s->source), *output = buffer_at(a, s->target);
    const Word *addresses = (const Word *)PyBytes_AsString(s->addresses);
    Word at = s->note->kind < 0 ? -1 : record(s->note, site);
    int status =
        run(s->channel, s->table, s->announcement, ITEM(site, 1), input, output, addresses, s->offering, s->patience);
    if (s->finished != Py_None) {
        PyObject *work = work_of(s, a, status, at, ITEM(site, 1));
        Py_DECREF(site);
        return work;
    }
    PyObject *rest = status == DONE ? Py_NewRef(Py_None) : NULL;
    if (status > DONE) {
        rest = PyObject_CallFunctionObjArgs(s->resume, array_of(input), array_of(output), ITEM(site, 1), a->solution,
                                            NULL);
        if (!rest && s->channel->entered) keep_arrays(s->given_up, a);
    }
    PyObject *result = !rest ? NULL : rest == Py_None ? result_of(s, a) : call_python(rest, NULL, a);
    Py_XDECREF(rest);
    if (at >= 0) s->note->cursor->ring[at + ENTRY_WORDS - 1] = time_ns();
    Py_DECREF(site);
    return result;
}

static PyObject *call_again(PyObject *again, const Arguments *a) {
    PyObject *arrays = PyList_New(a->arrays);
    for (int i = 0; arrays && i < a->arrays; i++) PyList_SetItem(arrays, i, Py_NewRef(a->buffers[i].obj));
    return arrays ? call_python(again, arrays, a) : NULL;
}

/* Make a call by a shortcut of symbols, with what its solution has filled in: see `CallCache._build`. */
static PyObject *take_solved(Shortcut s, Arguments *a) {
    struct {
        long long count, length, start, stop;
    } *result = (void *)PyBytes_AsString(filled_in(a->solution, FILLED_RESULT));
    s.note->count = result->count;
    s.table = filled_in(a->solution, FILLED_TABLE);
    s.announcement = filled_in(a->solution, FILLED_ANNOUNCEMENT);
    s.allocate = s.allocate == Py_None ? Py_NewRef(Py_None) : Py_BuildValue("LO", result->length, ITEM(s.allocate, 1));
    s.part = s.part == Py_None ? Py_NewRef(Py_None)
                               : PyObject_CallFunction((PyObject *)&PySlice_Type, "LL", result->start, result->stop);
    s.offering = PyTuple_Size(ITEM(a->solution, SOLUTION_FILLED)) <= FILLED_IN_PLACE
                     ? Py_NewRef(s.offering)
                     : Py_BuildValue("ON", ITEM(s.offering, OFFERING_RANGES),
                                     PyByteArray_FromObject(filled_in(a->solution, FILLED_IN_PLACE)));
    PyObject *returned = s.allocate && s.part && s.offering ? take(&s, a) : NULL;
    Py_XDECREF(s.allocate);
    Py_XDECREF(s.part);
    Py_XDECREF(s.offering);
    return returned;
}

/* Make a call that is no recent one: by a formula of its kind, which its first `words` tell, or else by Python. */
static PyObject *call_new(Arguments *a, Py_ssize_t place, int words) {
    PyErr_Clear(); /* the call itself says what is wrong with its arguments */
    Py_ssize_t kind_place = -1;
    PyObject *kind = place < 0 || !a->size_count || a->overlaps ? NULL : find(a, words, &kind_place);
    PyObject *formulas = Py_NewRef(kind ? ITEM(kind, RECENT_FORMULAS) : Py_None), *result;
    a->solution = kind ? solve(formulas, a->sizes, a->size_count) : NULL;
    PyObject *owner = a->solution ? ITEM(a->solution, SOLUTION_OWNER) : NULL;
    const Shortcut *shortcut = owner ? PyLong_AsVoidPtr(ITEM(owner, OWNER_SHORTCUT)) : NULL;
    if (may_take(shortcut, a->cache)) {
        result = take_solved(*shortcut, a);
    } else if (owner && ITEM(owner, OWNER_AGAIN) != Py_None) {
        PyObject *again = PyObject_CallFunctionObjArgs(ITEM(owner, OWNER_AGAIN), a->solution, NULL);
        result = again ? call_again(again, a) : NULL;
        Py_XDECREF(again);
    } else {
        Py_ssize_t bytes = place < 0 ? 0 : (words + 1 + a->size_count) * sizeof(Word);
        PyObject *miss = Py_BuildValue("ny#niO", place, a->identity, bytes, owner ? -1 : kind_place, words, formulas);
        result = miss ? call_python(ITEM(a->cache, CACHE_MISSED), miss, a) : NULL;
    }
    Py_XDECREF(a->solution);
    Py_DECREF(formulas);
    return result;
}

static PyObject *call(PyObject *cache, PyObject *const *values, Py_ssize_t given, PyObject *names) {
    Arguments a; /* too large to be filled with zeros in every call */
    a.values = values, a.given = given, a.names = names, a.cache = cache, a.solution = NULL;
    a.arrays = a.words = a.size_count = a.overlaps = 0;
    a.ndarray = (PyTypeObject *)ITEM(cache, CACHE_NDARRAY);
    PyObject *found = NULL, *result = NULL;
    Py_ssize_t place = -1;
    if (identify_call(&a) && add(&a, IS_END)) {
        for (int i = 0; i < a.size_count; i++) a.identity[a.words + i] = a.sizes[i];
        found = find(&a, a.words + a.size_count, &place);
    }
    if (found) {
        Py_INCREF(found);
        const Shortcut *shortcut = PyLong_AsVoidPtr(ITEM(found, RECENT_SHORTCUT));
        result = may_take(shortcut, cache) ? take(shortcut, &a) : call_again(ITEM(found, RECENT_AGAIN), &a);
        Py_DECREF(found);
    } else {
        result = call_new(&a, place, a.words - 1);
    }
    while (a.arrays) PyBuffer_Release(&a.buffers[--a.arrays]);
    return result;
}

/* Run or start a plan. Its state has the works under way and the observers at the same places as a cache's. */
static PyObject *run_plan(PyObject *plan, PyObject *nothing) {
    (void)nothing;
    enum { PLAN_SHORTCUT, PLAN_RUN, PLAN_RESULT, PLAN_INPUT = CACHE_OBSERVERS + 1 };
    const Shortcut *shortcut = PyLong_AsVoidPtr(ITEM(plan, PLAN_SHORTCUT));
    Arguments a;
    a.arrays = 0, a.solution = NULL;
    if (!may_take(shortcut, plan)) return PyObject_CallNoArgs(ITEM(plan, PLAN_RUN));
    while (a.arrays < 2 && !PyObject_GetBuffer(ITEM(plan, PLAN_INPUT + a.arrays), &a.buffers[a.arrays], PyBUF_ND))
        a.arrays++;
    PyObject *none = a.arrays == 2 ? take(shortcut, &a) : NULL;
    while (a.arrays) PyBuffer_Release(&a.buffers[--a.arrays]);
    if (shortcut->finished != Py_None) return none; /* it is the work */
    Py_XDECREF(none);
    return none ? Py_NewRef(ITEM(plan, PLAN_RESULT)) : NULL;
}

#include "messages.c"

PyObject *bind_function(PyObject *module, PyObject *arguments) {
    (void)module;
    static PyMethodDef methods[] = {
        {"begin", begin, METH_NOARGS, NULL},
        {"end", end, METH_O, NULL},
        {"is_settled", settled, METH_NOARGS, NULL},
        {"run", run_plan, METH_NOARGS, NULL},
        {"execute", execute_table, METH_VARARGS, NULL},
        {"driver", tell_driver, METH_O, NULL},
        {"call", (PyCFunction)(void (*)(void))call, METH_FASTCALL | METH_KEYWORDS, NULL},
        {"message", (PyCFunction)(void (*)(void))message, METH_FASTCALL | METH_KEYWORDS, NULL},
        {"message_type", message_type, METH_NOARGS, NULL},
    };
    const char *name;
    PyObject *state;
    if (!PyArg_ParseTuple(arguments, "sO!", &name, &PyTuple_Type, &state)) return NULL;
    if (!F_LASTI &&
        !((DTYPE = PyUnicode_InternFromString("dtype")) && (F_BACK = PyUnicode_InternFromString("f_back")) &&
          (F_LASTI = PyUnicode_InternFromString("f_lasti"))))
        return NULL;
    for (size_t i = 0; i < sizeof methods / sizeof *methods; i++)
        if (!strcmp(name, methods[i].ml_name)) return PyCFunction_New(&methods[i], state);
    return PyErr_Format(PyExc_ValueError, "bind: no function %s", name);
}
