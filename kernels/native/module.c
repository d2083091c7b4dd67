/* The extension module: it lists the paths that this processor can run, and checks all arguments of their kernels. */
#define Py_LIMITED_API 0x030B0000
#include <Python.h>

#include "bfloat16.h"
#include "executor.h"

typedef struct {
    const char *name;
    const Kernel *const *kernels;
    Arithmetic *arithmetic;
    bool runs;
    const char *omitted; /* a kernel that needs more of the processor than the others, if it lacks that */
} Path;

extern const Kernel *const portable_kernels[];
Arithmetic portable_arithmetic;
PyObject *bind_function(PyObject *module, PyObject *arguments);

#ifdef __x86_64__
extern const Kernel *const avx2_kernels[], *const avx512_kernels[];
Arithmetic avx2_arithmetic, avx512_arithmetic;
#endif

static const struct {
    int type;
    const char *formats, *name;
    Size bytes;
} TYPES[] = {
    {FLOAT32, "f", "float32", 4},   {FLOAT64, "d", "float64", 8}, {FLOAT16, "e", "float16", 2},
    {BFLOAT16, "H", "bfloat16", 2}, {INT64, "lq", "int64", 8},    {BYTES, "B?", "uint8", 1},
};

static bool refuse(const Kernel *kernel, const Parameter *parameter, const char *format, ...) {
    va_list values;
    va_start(values, format);
    PyObject *fault = PyUnicode_FromFormatV(format, values);
    va_end(values);
    if (fault) PyErr_Format(PyExc_ValueError, "%s: %s %U", kernel->name, parameter->name, fault);
    Py_XDECREF(fault);
    return false;
}

/* Return the type of the elements if the parameter takes it, else 0. */
static int type_of(const Py_buffer *buffer, const Parameter *parameter) {
    const char *format = buffer->format + (buffer->format[0] == '=' || buffer->format[0] == '@');
    for (size_t i = 0; i < sizeof TYPES / sizeof *TYPES; i++)
        if (strlen(format) == 1 && strchr(TYPES[i].formats, *format) && TYPES[i].bytes == buffer->itemsize)
            return TYPES[i].type & parameter->takes;
    return 0;
}

static const char *first_type_name(const Parameter *parameter) {
    size_t i = 0;
    while (!(TYPES[i].type & parameter->takes)) i++;
    return TYPES[i].name;
}

/* Fill in the argument from a buffer. `sizes` holds the size of each letter that an earlier axis had, or -1. */
static bool check_array(const Kernel *kernel, const Parameter *parameter, const Py_buffer *buffer, Size *sizes,
                        Argument *array) {
    array->data = buffer->buf;
    array->axes = buffer->ndim;
    array->size = buffer->len / larger(buffer->itemsize, 1);
    array->type = type_of(buffer, parameter);
    if (!array->type)
        return refuse(kernel, parameter, "has format '%s', expected %s", buffer->format, first_type_name(parameter));
    if (parameter->axes && array->axes != (int)strlen(parameter->axes))
        return refuse(kernel, parameter, "has %d axes, expected %zu", array->axes, strlen(parameter->axes));
    if (array->axes > MOST_AXES)
        return refuse(kernel, parameter, "has %d axes, expected at most %d", array->axes, MOST_AXES);
    if (!(parameter->takes & STRIDED) && !PyBuffer_IsContiguous(buffer, 'C'))
        return refuse(kernel, parameter, "has gaps, expected a contiguous array");
    uintptr_t address_bits = (uintptr_t)buffer->buf;
    for (int axis = 0; axis < array->axes; axis++) {
        Size size = array->shape[axis] = buffer->shape[axis];
        array->strides[axis] = buffer->strides[axis] / buffer->itemsize;
        if (size > 1) address_bits |= buffer->strides[axis];
        if (!parameter->axes) continue;
        Size *expected = &sizes[parameter->axes[axis] - 'a'];
        if (*expected >= 0 && *expected != size)
            return refuse(kernel, parameter, "has %zd elements on axis %d, expected %zd", size, axis, *expected);
        *expected = size;
    }
    if (array->size && address_bits % buffer->itemsize) return refuse(kernel, parameter, "is not aligned");
    return true;
}

/* A call of a kernel, which holds the buffers of its arguments until `end_call`. */
typedef struct {
    const Kernel *kernel;
    Argument arguments[MOST_PARAMETERS];
    Py_buffer buffers[MOST_PARAMETERS];
    int count, held;
} KernelCall;

/* Check the arguments of a call. Return false, with an exception set, if any is wrong. */
static bool begin_call(KernelCall *call, PyObject *capsule, PyObject *const *given, Py_ssize_t count) {
    const Kernel *kernel = call->kernel = PyCapsule_GetPointer(capsule, NULL);
    call->count = call->held = 0;
    if (!kernel) return false;
    while (kernel->parameters[call->count].name) call->count++;
    if (count != call->count)
        return PyErr_Format(PyExc_TypeError, "%s: found %zd arguments, expected %d", kernel->name, count, call->count);

    Size sizes['z' - 'a' + 1];
    memset(call->arguments, 0, count * sizeof *call->arguments);
    memset(sizes, -1, sizeof sizes);
    for (int i = 0; i < count && !PyErr_Occurred(); i++) {
        const Parameter *parameter = &kernel->parameters[i];
        int flags = parameter->takes & WRITTEN ? PyBUF_RECORDS : PyBUF_RECORDS_RO;
        if (parameter->takes & NUMBER) {
            call->arguments[i].number = PyFloat_AsDouble(given[i]);
        } else if (parameter->takes & INTEGER) {
            call->arguments[i].integer = PyLong_AsLongLong(given[i]);
        } else if (given[i] == Py_None && parameter->takes & OPTIONAL) {
            continue;
        } else if (PyObject_GetBuffer(given[i], &call->buffers[call->held], flags) == 0) {
            check_array(kernel, parameter, &call->buffers[call->held++], sizes, &call->arguments[i]);
        }
    }
    return !PyErr_Occurred();
}

static void end_call(KernelCall *call) {
    while (call->held) PyBuffer_Release(&call->buffers[--call->held]);
}

static PyObject *call_kernel(PyObject *capsule, PyObject *const *given, Py_ssize_t count) {
    KernelCall call;
    if (begin_call(&call, capsule, given, count)) {
        const Kernel *kernel = call.kernel;
        PyThreadState *state = PyEval_SaveThread();
        const char *fault = kernel->caller ? kernel->caller(kernel, call.arguments) : kernel->run(call.arguments);
        PyEval_RestoreThread(state);
        if (fault)
            PyErr_Format(fault == OUT_OF_MEMORY ? PyExc_MemoryError : PyExc_ValueError, "%s: %s", kernel->name, fault);
    }
    end_call(&call);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

/* Find where the values or the gradients of a step begin in one of the `vectors`. Return -1 if they are in none. */
static Size start_of(const KernelCall *call, PyObject *vectors) {
    for (Py_ssize_t number = 0; number < PyList_Size(vectors); number++) {
        Py_buffer whole;
        if (PyObject_GetBuffer(PyList_GetItem(vectors, number), &whole, PyBUF_C_CONTIGUOUS)) return -1;
        uintptr_t begin = (uintptr_t)whole.buf, bytes = whole.len, each = whole.itemsize;
        PyBuffer_Release(&whole);
        for (const Argument *one = call->arguments; one < call->arguments + 2; one++)
            if (!one->size || (uintptr_t)one->data - begin < bytes)
                return one->size ? ((uintptr_t)one->data - begin) / each : 0;
    }
    PyErr_Format(PyExc_ValueError, "%s: expected a range of the vectors of this pass", call->kernel->name);
    return -1;
}

/* Run steps of optimisers.c in one pass. OnePass in mpitrain/ops/flat.py has the rules. */
static PyObject *run_together(PyObject *module, PyObject *arguments) {
    enum { STEP_ARGUMENTS = 8 };
    PyObject *vectors, *noted;
    if (!PyArg_ParseTuple(arguments, "O!O!", &PyList_Type, &vectors, &PyList_Type, &noted)) return NULL;
    Size count = PyList_Size(noted), begun = 0, length = 0;
    KernelCall *calls = malloc(count * (sizeof(KernelCall) + sizeof(Placed)) + 1);
    if (!calls) return PyErr_NoMemory();
    Placed *placed = (Placed *)(calls + count);
    while (begun < count && !PyErr_Occurred()) {
        PyObject *given[1 + STEP_ARGUMENTS], *one = PyList_GetItem(noted, begun);
        for (int i = 0; i <= STEP_ARGUMENTS && !PyErr_Occurred(); i++) given[i] = PyTuple_GetItem(one, i);
        if (PyErr_Occurred()) break;
        KernelCall *call = &calls[begun];
        Placed *place = &placed[begun++];
        if (!begin_call(call, given[0], given + 1, STEP_ARGUMENTS)) break;
        if (!call->kernel->together)
            PyErr_Format(PyExc_ValueError, "%s: cannot share a pass", call->kernel->name);
        else
            *place = (Placed){call->kernel, call->arguments, start_of(call, vectors)};
        if (!PyErr_Occurred()) length = larger(length, place->start + call->arguments[0].size);
    }
    if (count && !PyErr_Occurred()) {
        PyThreadState *state = PyEval_SaveThread();
        const char *fault = placed->kernel->together(placed, count, length);
        PyEval_RestoreThread(state);
        if (fault) PyErr_SetString(PyExc_ValueError, fault);
    }
    while (begun) end_call(&calls[--begun]);
    free(calls);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

/* Put a value into a dict and give up the reference to it. Return false on failure, also if the value is NULL. */
static bool put(PyObject *dict, const char *key, PyObject *value) {
    bool done = value && PyDict_SetItemString(dict, key, value) == 0;
    Py_XDECREF(value);
    return done;
}

/* Return the path's kernels by name, and the address of its arithmetic for the executor. */
static PyObject *functions_of(const Path *path) {
    static PyMethodDef method = {"kernel", (PyCFunction)(void (*)(void))call_kernel, METH_FASTCALL, NULL};
    PyObject *functions = PyDict_New();
    if (functions && !put(functions, "arithmetic", PyLong_FromSize_t((uintptr_t)path->arithmetic))) Py_CLEAR(functions);
    for (const Kernel *const *kernels = path->kernels; functions && *kernels; kernels++) {
        if (path->omitted && !strcmp((*kernels)->name, path->omitted)) continue;
        PyObject *capsule = PyCapsule_New((void *)*kernels, NULL, NULL);
        if (!capsule || !put(functions, (*kernels)->name, PyCFunction_New(&method, capsule))) Py_CLEAR(functions);
        Py_XDECREF(capsule);
    }
    return functions;
}

static PyObject *paths(PyObject *module, PyObject *nothing) {
    (void)module, (void)nothing;
#ifdef __x86_64__
    bool avx2 = __builtin_cpu_supports("avx2") && __builtin_cpu_supports("fma");
#ifdef AVX512_AS_AVX2
    bool avx512 = avx2, vnni = true;
#else
    bool avx512 = avx2 && __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("avx512bw") &&
                  __builtin_cpu_supports("avx512dq") && __builtin_cpu_supports("avx512vl");
    bool vnni = __builtin_cpu_supports("avx512vnni");
#endif
    Path all[] = {
        {"avx512", avx512_kernels, avx512_arithmetic, avx512, vnni ? NULL : "integer_matmul"},
        {"avx2", avx2_kernels, avx2_arithmetic, avx2},
        {"portable", portable_kernels, portable_arithmetic, true},
    };
#else
    Path all[] = {{"portable", portable_kernels, portable_arithmetic, true}};
#endif
    PyObject *found = PyDict_New();
    for (size_t i = 0; found && i < sizeof all / sizeof *all; i++)
        if (all[i].runs && !put(found, all[i].name, functions_of(&all[i]))) Py_CLEAR(found);
    return found;
}

static PyObject *tiles(PyObject *module, PyObject *nothing) {
    (void)module, (void)nothing;
    PyObject *found = PyDict_New();
    for (const Tiles *const *one = available_tiles(); found && *one; one++)
        if (!put(found, (*one)->name, PyBool_FromLong(tiles_gain(*one)))) Py_CLEAR(found);
    return found;
}

static PyObject *open_tiles(PyObject *module, PyObject *arguments) {
    (void)module;
    const char *name;
    if (!PyArg_ParseTuple(arguments, "s", &name)) return NULL;
    const Tiles *const *one = available_tiles();
    while (*one && strcmp((*one)->name, name)) one++;
    return PyLong_FromSize_t(*one && request_tiles(*one) ? (uintptr_t)*one : 0);
}

static PyObject *written(PyObject *module, PyObject *capsule) {
    (void)module;
    const Kernel *kernel = PyCapsule_GetPointer(capsule, NULL);
    if (!kernel) return NULL;
    long bits = 0;
    for (int i = 0; kernel->parameters[i].name; i++)
        if (kernel->parameters[i].takes & WRITTEN) bits |= 1L << i;
    return PyLong_FromLong(bits);
}

static PyObject *threads(PyObject *module, PyObject *nothing) {
    (void)module, (void)nothing;
    return PyLong_FromLong(thread_count());
}

static PyObject *set_threads(PyObject *module, PyObject *arguments) {
    (void)module;
    int count;
    if (!PyArg_ParseTuple(arguments, "i", &count)) return NULL;
    set_thread_count(count);
    return Py_NewRef(Py_None);
}

PyMODINIT_FUNC PyInit__native(void) {
    static PyMethodDef functions[] = {
        {"paths", paths, METH_NOARGS, "Return the kernels of each path that this processor runs, fastest path first."},
        {"tiles", tiles, METH_NOARGS, "Return the tiles for bfloat16 here, best first, and whether each gains time."},
        {"open_tiles", open_tiles, METH_VARARGS, "Return the address of the tiles of a name; 0 if Linux refuses."},
        {"written", written, METH_O, "Return a bit for each argument that a kernel writes, given its __self__."},
        {"run_together", run_together, METH_VARARGS, "Run some steps of optimisers piece by piece, in one pass."},
        {"threads", threads, METH_NOARGS, "Return how many threads a kernel may use."},
        {"set_threads", set_threads, METH_VARARGS, "Let kernels use so many threads from now on."},
        {"bind", bind_function, METH_VARARGS, "Return a function of calls.c by its name, bound to a tuple of state."},
        {0},
    };
    static PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_methods = functions};
    return PyModuleDef_Init(&module);
}
