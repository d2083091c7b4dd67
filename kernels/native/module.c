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

static PyObject *call_kernel(PyObject *capsule, PyObject *const *given, Py_ssize_t count) {
    const Kernel *kernel = PyCapsule_GetPointer(capsule, NULL);
    Py_ssize_t expected = 0;
    while (kernel->parameters[expected].name) expected++;
    if (count != expected)
        return PyErr_Format(PyExc_TypeError, "%s: found %zd arguments, expected %zd", kernel->name, count, expected);

    Argument arguments[MOST_PARAMETERS];
    Py_buffer buffers[MOST_PARAMETERS];
    Size sizes['z' - 'a' + 1];
    memset(arguments, 0, count * sizeof *arguments);
    memset(sizes, -1, sizeof sizes);
    int held = 0;
    for (int i = 0; i < count && !PyErr_Occurred(); i++) {
        const Parameter *parameter = &kernel->parameters[i];
        int flags = parameter->takes & WRITTEN ? PyBUF_RECORDS : PyBUF_RECORDS_RO;
        if (parameter->takes & NUMBER) {
            arguments[i].number = PyFloat_AsDouble(given[i]);
        } else if (parameter->takes & INTEGER) {
            arguments[i].integer = PyLong_AsLongLong(given[i]);
        } else if (given[i] == Py_None && parameter->takes & OPTIONAL) {
            continue;
        } else if (PyObject_GetBuffer(given[i], &buffers[held], flags) == 0) {
            check_array(kernel, parameter, &buffers[held++], sizes, &arguments[i]);
        }
    }
    if (!PyErr_Occurred()) {
        PyThreadState *state = PyEval_SaveThread();
        const char *fault = kernel->caller ? kernel->caller(kernel, arguments) : kernel->run(arguments);
        PyEval_RestoreThread(state);
        if (fault)
            PyErr_Format(fault == OUT_OF_MEMORY ? PyExc_MemoryError : PyExc_ValueError, "%s: %s", kernel->name, fault);
    }
    while (held) PyBuffer_Release(&buffers[--held]);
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
        {"threads", threads, METH_NOARGS, "Return how many threads a kernel may use."},
        {"set_threads", set_threads, METH_VARARGS, "Let kernels use so many threads from now on."},
        {"bind", bind_function, METH_VARARGS, "Return a function of calls.c by its name, bound to a tuple of state."},
        {0},
    };
    static PyModuleDef module = {PyModuleDef_HEAD_INIT, .m_name = "_native", .m_methods = functions};
    return PyModuleDef_Init(&module);
}
