/* Solves formulas, which mpitrain/engines/formulas.py records and defines. A part of calls.c. */
#pragma once

#include "executor.h"

enum { F_NUMBER, F_ADD, F_SUBTRACT, F_MULTIPLY, F_DIVIDE, F_LEAST, F_MOST, F_HASH, F_FLOAT };
enum { F_LESS = F_FLOAT + 1, F_AT_MOST, F_EQUAL, F_UNEQUAL };
enum { FORMULA_STEPS, FORMULA_OUTPUTS, FORMULA_OWNER, FORMULA_LAST };
enum { SOLUTION_OWNER, SOLUTION_VALUES, SOLUTION_FILLED };
enum { INPUT_BITS = 36 }; /* so that no step overflows */

typedef struct {
    Word does, first, second;
} Step;

INLINE Word hash_of(uint64_t first, uint64_t second) {
    uint64_t bits = first * UINT64_C(0x9E3779B97F4A7C15) + second;
    bits = (bits ^ bits >> 31) * UINT64_C(0xBF58476D1CE4E5B9);
    bits = (bits ^ bits >> 31) * UINT64_C(0x94D049BB133111EB);
    return 1 + (bits >> 16);
}

/* Compute the values that follow the inputs. Return false at a condition that they do not meet. */
static bool compute(const Step *step, const Step *end, Word *values, Word inputs) {
    for (Word *result = values + inputs; step < end; step++, result++) {
        if (step->does == F_NUMBER) {
            *result = step->first;
            continue;
        }
        Word a = values[step->first], b = values[step->second];
        switch (step->does) {
        case F_ADD:
            *result = a + b;
            break;
        case F_SUBTRACT:
            *result = a - b;
            break;
        case F_MULTIPLY:
            *result = a * b;
            break;
        case F_DIVIDE:
            if (b <= 0) return false;
            *result = a / b - (a % b < 0);
            break;
        case F_LEAST:
            *result = a < b ? a : b;
            break;
        case F_MOST:
            *result = a < b ? b : a;
            break;
        case F_HASH:
            *result = hash_of(a, b);
            break;
        case F_FLOAT:
            memcpy(result, &(double){a}, sizeof *result);
            break;
        default:
            *result = step->does == F_LESS      ? a < b
                      : step->does == F_AT_MOST ? a <= b
                                                : (a == b) == (step->does == F_EQUAL);
            if (!*result) return false;
        }
    }
    return true;
}

/* Return an output's template with these values in it. */
static PyObject *filled(PyObject *output, const Word *values) {
    char *words, *places;
    Py_ssize_t bytes, place_bytes;
    PyBytes_AsStringAndSize(PyTuple_GetItem(output, 0), &words, &bytes);
    PyBytes_AsStringAndSize(PyTuple_GetItem(output, 1), &places, &place_bytes);
    if (!place_bytes) return Py_NewRef(PyTuple_GetItem(output, 0));
    PyObject *made = PyBytes_FromStringAndSize(words, bytes);
    Word *target = made ? (Word *)PyBytes_AsString(made) : NULL;
    for (const Word *at = (Word *)places; made && at < (Word *)(places + place_bytes); at += 2)
        target[at[0]] = values[at[1]];
    return made;
}

/* Return the fields of a `Solution` as a tuple, which the formula keeps as its last; NULL if there is none. */
static PyObject *solution_of(PyObject *formula, const Word *numbers, Word inputs) {
    PyObject *last = PyList_GetItem(formula, FORMULA_LAST), *outputs = PyList_GetItem(formula, FORMULA_OUTPUTS);
    if (last != Py_None && !memcmp(PyBytes_AsString(PyTuple_GetItem(last, SOLUTION_VALUES)), numbers, 8 * inputs))
        return Py_NewRef(last);
    char *steps;
    Py_ssize_t bytes;
    PyBytes_AsStringAndSize(PyList_GetItem(formula, FORMULA_STEPS), &steps, &bytes);
    Word values[inputs + bytes / sizeof(Step)];
    memcpy(values, numbers, inputs * sizeof *values);
    if (!compute((Step *)steps, (Step *)(steps + bytes), values, inputs)) return NULL;
    Py_ssize_t count = PyTuple_Size(outputs);
    PyObject *all = PyTuple_New(count), *solution = NULL;
    for (Py_ssize_t at = 0; all && at < count; at++) {
        PyObject *one = filled(PyTuple_GetItem(outputs, at), values);
        if (!one || PyTuple_SetItem(all, at, one)) Py_CLEAR(all);
    }
    PyObject *found = all ? PyBytes_FromStringAndSize((char *)values, sizeof values) : NULL;
    if (found && (solution = PyTuple_Pack(3, PyList_GetItem(formula, FORMULA_OWNER), found, all)))
        PyList_SetItem(formula, FORMULA_LAST, Py_NewRef(solution));
    Py_XDECREF(found);
    Py_XDECREF(all);
    return solution;
}

/* Return the solution of the first of the `Formulas` that has one, and move that formula to the front. Else return
   NULL, without an exception: Python can do without. */
static PyObject *solve(PyObject *formulas, const Word *numbers, Word inputs) {
    for (Word at = 0; at < inputs; at++)
        if ((uint64_t)numbers[at] >> INPUT_BITS) return NULL;
    for (Py_ssize_t at = 0; at < PyList_Size(formulas); at++) {
        PyObject *formula = Py_NewRef(PyList_GetItem(formulas, at)), *solution = solution_of(formula, numbers, inputs);
        if (solution && at && at < PyList_Size(formulas)) {
            PyList_SetItem(formulas, at, Py_NewRef(PyList_GetItem(formulas, 0)));
            PyList_SetItem(formulas, 0, Py_NewRef(formula));
        }
        Py_DECREF(formula);
        if (solution) return solution;
    }
    PyErr_Clear();
    return NULL;
}

INLINE PyObject *filled_in(PyObject *solution, Py_ssize_t number) {
    return PyTuple_GetItem(PyTuple_GetItem(solution, SOLUTION_FILLED), number);
}
