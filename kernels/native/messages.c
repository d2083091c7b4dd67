/* A program's own messages: post one, write its flight record, and test it. A part of calls.c.

   Defined by `RequestWork` in mpitrain/engines/mpi/messages.py. `Port` there has the same fields as here. Python gets
   every call with unusual or wrong arguments, and every long wait. */
#include <structmember.h>

typedef int MatchMessage(int peer, int tag, intptr_t comm, int *found, void *message, void *status);
typedef int ReceiveMatched(void *data, int count, intptr_t type, void *message, void *request);
typedef int CountElements(const void *status, intptr_t type, int *count);

typedef struct {
    PostMessage *send, *receive;
    TestRequest *test;
    Probe *probe;
    MatchMessage *match;
    ReceiveMatched *receive_matched;
    CountElements *count;
    Word comm, byte, rank, size, any_peer, any_tag, truncated, guarded, patience;
    PyObject *kind, *ndarray, *messenger, *left, *under_way, *note_of, *bounded, *parameters;
} Port;

enum { SENDS, RECEIVES, BLOCKS };
enum { UNMATCHED, POSTED, OVER };

/* `owner` keeps the port alive. `at` is the place of the entry in the flight record. */
typedef struct {
    PyObject_HEAD PyObject *owner, *array;
    const Port *port;
    const Note *note;
    char *data;
    long long verb, stage, peer, tag, nbytes;
    Word at, handle, status[8];
} Message;

static PyObject *HASOBJECT, *HANDLE; /* names of attributes */

/* Read a peer or a tag: an int below `limit`, or None for `any`. */
static bool read_number(PyObject *value, Word limit, Word any, long long *number) {
    *number = value == Py_None ? any : PyLong_CheckExact(value) ? PyLong_AsLongLong(value) : -1;
    return value == Py_None || (0 <= *number && *number < limit);
}

/* Read where the bytes of a message are. Return false unless they are a plain array of aligned numbers. */
static bool read_array(Message *m, PyObject *array) {
    Py_buffer buffer;
    int flags = m->verb == SENDS ? PyBUF_ND : PyBUF_ND | PyBUF_WRITABLE;
    if ((PyObject *)Py_TYPE(array) != m->port->ndarray || PyObject_GetBuffer(array, &buffer, flags)) return false;
    m->data = buffer.buf, m->nbytes = buffer.len, m->array = Py_NewRef(array);
    bool suits = buffer.len <= INT_MAX && is_aligned(&buffer);
    PyBuffer_Release(&buffer);
    PyObject *dtype = PyObject_GetAttr(array, DTYPE), *has_objects = dtype ? PyObject_GetAttr(dtype, HASOBJECT) : NULL;
    Py_XDECREF(dtype);
    Py_XDECREF(has_objects);
    return suits && has_objects == Py_False;
}

/* Return the integer that a call has returned, and give that up; 0 after an error. */
static Word word_of(PyObject *number) {
    Word word = number ? (intptr_t)PyLong_AsVoidPtr(number) : 0;
    Py_XDECREF(number);
    return word;
}

/* Post the message, or receive the `matched` one; if `guarded`, with its bounded datatype. Return MPI's code, or -1. */
static int post_to_library(Message *m, bool guarded, Word *matched) {
    static char spare;
    const Port *port = m->port;
    PyObject *bounded = guarded ? PyObject_CallFunction(port->bounded, "L", m->nbytes ? m->nbytes : 1) : NULL;
    Word type = !guarded ? port->byte : bounded ? word_of(PyObject_GetAttr(bounded, HANDLE)) : 0;
    int count = guarded ? 1 : m->nbytes, error = -1;
    char *data = m->nbytes ? m->data : &spare;
    if (type) {
        PostMessage *post = m->verb == SENDS ? port->send : port->receive;
        PyThreadState *state = PyEval_SaveThread();
        error = matched ? port->receive_matched(data, count, type, matched, &m->handle)
                        : post(data, count, type, m->peer, m->tag, port->comm, &m->handle);
        PyEval_RestoreThread(state);
    }
    Py_XDECREF(bounded);
    m->stage = error ? OVER : POSTED;
    return error;
}

static int received_bytes(const Message *m) {
    int count = -1;
    m->port->count(m->status, m->port->byte, &count);
    return count;
}

/* Ask the library until the message leaves its stage, for at most `patience` ns. Return MPI's code, or -1. */
static int ask_library(Message *m, Word patience) {
    const Port *port = m->port;
    int found = false, error;
    Word matched = 0, deadline = 0;
    PyThreadState *state = PyEval_SaveThread();
    do {
        error = m->stage == POSTED ? port->test(&m->handle, &found, m->status)
                                   : port->match(m->peer, m->tag, port->comm, &found, &matched, m->status);
    } while (!error && !found && nanoseconds() < (deadline = deadline ? deadline : nanoseconds() + patience));
    PyEval_RestoreThread(state);
    if (!error && !found) return 0;
    if (!error && m->stage == UNMATCHED) {
        error = post_to_library(m, (unsigned)received_bytes(m) > m->nbytes, &matched);
        return error ? error : ask_library(m, patience);
    }
    m->stage = OVER;
    if (!error && m->verb != SENDS && !m->nbytes && received_bytes(m)) error = port->truncated;
    if (!error) m->note->cursor->ring[m->at + ENTRY_WORDS - 1] = time_ns();
    return error;
}

/* Return 1 if the message has ended, 0 if not, and -1 with an exception. */
static int has_ended(Message *m, Word patience) {
    int error = m->stage == OVER ? 0 : ask_library(m, patience);
    if (error > 0) Py_XDECREF(PyObject_CallMethod((PyObject *)m, "_raise", "i", error));
    return error ? -1 : m->stage == OVER;
}

static PyObject *test_message(PyObject *self, PyObject *nothing) {
    (void)nothing;
    int ended = has_ended((Message *)self, 0);
    return ended < 0 ? NULL : PyBool_FromLong(ended);
}

static PyObject *wait_for_message(PyObject *self, PyObject *nothing) {
    (void)nothing;
    Message *m = (Message *)self;
    int ended = m->port->size ? has_ended(m, PyList_Size(m->port->under_way) ? 0 : m->port->patience) : 0;
    if (!ended) return PyObject_CallMethod(self, "_wait", NULL);
    return ended < 0 ? NULL : Py_NewRef(m->verb == SENDS ? Py_None : m->array);
}

static PyObject *status_of(PyObject *self, PyObject *nothing) {
    (void)nothing;
    Message *m = (Message *)self;
    return m->stage == OVER ? PyBytes_FromStringAndSize((char *)m->status, sizeof m->status) : Py_NewRef(Py_None);
}

/* The program has let go of a message, and the library may still use its array: the messenger keeps it. */
static void leave_message(PyObject *self) {
    if (((Message *)self)->stage != POSTED) return;
    PyObject *type, *value, *traceback;
    PyErr_Fetch(&type, &value, &traceback);
    Py_XDECREF(PyObject_CallMethod(((Message *)self)->port->messenger, "leave", "[O]", self));
    PyErr_Restore(type, value, traceback);
}

static void free_message(PyObject *self) {
    PyTypeObject *type = Py_TYPE(self);
    Py_XDECREF(((Message *)self)->array);
    Py_XDECREF(((Message *)self)->owner);
    ((freefunc)PyType_GetSlot(type, Py_tp_free))(self);
    Py_DECREF(type);
}

/* Return whether a message is posted with its bounded datatype. See mpitrain/engines/mpi/bounded.py. */
static bool is_guarded(const Message *m) {
    return m->nbytes <= m->port->guarded && (m->verb != SENDS || (m->peer == m->port->rank && m->nbytes));
}

enum { OWNER_ADDRESS, OWNER_PORT, OWNER_VERB, OWNER_METHOD };
enum { BUFFER, PEER, TAG, PARAMETERS };

/* Put the arguments of a call in the order of its parameters. Return false for names that are wrong, or not interned.
 */
static bool read_arguments(const Port *port, const Arguments *a, PyObject **values) {
    if (a->given > PARAMETERS) return false;
    memcpy(values, a->values, a->given * sizeof *values);
    for (Py_ssize_t i = 0; a->names && i < PyTuple_Size(a->names); i++) {
        Py_ssize_t at = a->given;
        while (at < PARAMETERS && ITEM(port->parameters, at) != ITEM(a->names, i)) at++;
        if (at == PARAMETERS) return false;
        values[at] = a->values[a->given + i];
    }
    return values[BUFFER];
}

/* Start a message. Return NULL if nothing was done: with an exception, or to leave the call to Python. */
static PyObject *start_message(PyObject *owner, const Port *port, PyObject **values) {
    if (PyList_Size(port->left)) Py_XDECREF(PyObject_CallMethod(port->messenger, "forget", NULL));
    Message *m = PyErr_Occurred() ? NULL : (Message *)PyType_GenericAlloc((PyTypeObject *)port->kind, 0);
    if (!m) return NULL;
    PyObject *verb = ITEM(owner, OWNER_VERB), *peer = values[PEER];
    m->port = port, m->owner = Py_NewRef(owner), m->verb = PyLong_AsLong(verb);
    bool suits = (m->verb != SENDS || peer != Py_None) && read_number(peer, port->size, port->any_peer, &m->peer) &&
                 (!values[TAG] || read_number(values[TAG], INT_MAX, port->any_tag, &m->tag)) &&
                 read_array(m, values[BUFFER]);
    if (!suits) PyErr_Clear();
    Note *note = suits ? (Note *)word_of(PyObject_CallFunctionObjArgs(port->note_of, verb, peer, NULL)) : NULL;
    PyObject *site = note ? site_of_caller(note) : NULL;
    bool posts_later = m->verb == BLOCKS && port->guarded >= 0; /* a probe costs less than a new datatype */
    if (site && (posts_later || !post_to_library(m, is_guarded(m), NULL))) {
        note->count = m->nbytes;
        m->note = note, m->at = record(note, site);
        note->cursor->ring[m->at] |= STARTED;
    } else {
        Py_CLEAR(m);
    }
    Py_XDECREF(site);
    return (PyObject *)m;
}

/* Make a call of `start_send`, `start_recv` or `recv`. Its first argument is the name, as in the cache. */
static PyObject *message(PyObject *owner, PyObject *const *given, Py_ssize_t count, PyObject *names) {
    const Port *port = PyLong_AsVoidPtr(ITEM(owner, OWNER_ADDRESS));
    PyObject *values[PARAMETERS] = {NULL, Py_None, NULL};
    Arguments a;
    a.values = given + 1, a.given = count - 1, a.names = names;
    PyObject *work =
        port->size && count && read_arguments(port, &a, values) ? start_message(owner, port, values) : NULL;
    if (!work) {
        a.values = given, a.given = count;
        return PyErr_Occurred() ? NULL : call_python(ITEM(owner, OWNER_METHOD), NULL, &a);
    }
    if (((Message *)work)->verb != BLOCKS) return work;
    PyObject *result = wait_for_message(work, NULL);
    Py_DECREF(work);
    return result;
}

/* Return the base class of `CompiledWork`. */
static PyObject *message_type(PyObject *bound, PyObject *nothing) {
    (void)bound, (void)nothing;
    static PyMethodDef methods[] = {
        {"Test", test_message, METH_NOARGS, NULL},
        {"wait", wait_for_message, METH_NOARGS, NULL},
        {"_status_bytes", status_of, METH_NOARGS, NULL},
        {NULL, NULL, 0, NULL},
    };
    static PyMemberDef members[] = {
        {"_owner", T_OBJECT, offsetof(Message, owner), READONLY, NULL},
        {"_array", T_OBJECT, offsetof(Message, array), READONLY, NULL},
        {"_verb", T_LONGLONG, offsetof(Message, verb), READONLY, NULL},
        {"_peer", T_LONGLONG, offsetof(Message, peer), READONLY, NULL},
        {"_tag", T_LONGLONG, offsetof(Message, tag), READONLY, NULL},
        {NULL, 0, 0, 0, NULL},
    };
    static PyType_Slot slots[] = {
        {Py_tp_methods, methods},
        {Py_tp_members, members},
        {Py_tp_finalize, (void *)leave_message},
        {Py_tp_dealloc, (void *)free_message},
        {0, NULL},
    };
    static PyType_Spec spec = {"mpitrain.kernels._native.Message", sizeof(Message), 0,
                               Py_TPFLAGS_BASETYPE | Py_TPFLAGS_DISALLOW_INSTANTIATION, slots};
    HASOBJECT = PyUnicode_InternFromString("hasobject");
    HANDLE = HASOBJECT ? PyUnicode_InternFromString("handle") : NULL;
    return HANDLE ? PyType_FromSpec(&spec) : NULL;
}
