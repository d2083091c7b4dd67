/* Add rows to the rows of a table that their ids name, in their order. Defined in mpitrain/ops/embedding.py. */

typedef struct {
    Argument table, ids, rows;
} ScatterAdd;

/* A task has some columns of all rows, so that no two write to one place. */
static void scatter_add_work(const void *job, Size start, Size stop, void *scratch) {
    const ScatterAdd *p = job;
    Size width = p->table.shape[1];
    for (Size row = 0; row < p->ids.size; row++) {
        const void *from = number_at(&p->rows, row * width + start);
        float *to = p->table.floats + p->ids.integers[row] * width + start;
        FOR_VECTORS(j, n, stop - start,
                    { store(to + j, load(to + j, n) + load_as(p->rows.type == BFLOAT16, from, j, n), n); });
    }
}

static const char *scatter_add(const void *arguments) {
    const ScatterAdd *p = arguments;
    for (Size row = 0; row < p->ids.size; row++)
        if (p->ids.integers[row] < 0 || p->ids.integers[row] >= p->table.shape[0]) return "an id is outside the table";
    return run_tasks(scatter_add_work, p, p->table.shape[1], round_up(grain_of(p->ids.size), 128), 0);
}

static const Kernel SCATTER_ADD = {
    "scatter_add", scatter_add, {{"table", FLOAT32 | WRITTEN, "tw"}, {"ids", INT64, "r"}, {"rows", FACTORS, "rw"}}};
