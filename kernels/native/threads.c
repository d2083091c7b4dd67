/* One pool of threads for all kernels.

   The calling thread works, too, and never waits for a helper to wake up: whoever is there takes the next task. Each
   thread starts with its own run of tasks, so that it tends to meet the same rows in one kernel after the other, and
   then helps with those of the others. Helpers spin for a moment after a job, since the next kernel usually follows
   within microseconds. Then they sleep. */
#define _POSIX_C_SOURCE 200809L

#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <time.h>

#include "kernel.h"

enum { MOST_THREADS = 512, SPIN_NANOSECONDS = 300000 };

const char OUT_OF_MEMORY[] = "out of memory";

typedef struct {
    Work *work;
    const void *arguments;
    Size count, grain, tasks;
    int threads;
    char *scratch;
    size_t scratch_bytes; /* of each thread */
} Job;

static atomic_int wanted_threads = 1;

static struct {
    atomic_flag taken;        /* by a caller; another one works alone meanwhile */
    int helpers;              /* that were started */
    _Atomic(const Job *) job; /* NULL once all of its tasks are taken */
    atomic_uint jobs;         /* how many there have been */
    atomic_int working, sleeping;
    pthread_mutex_t lock;
    pthread_cond_t wake;
    struct {
        _Alignas(CACHE_LINE) _Atomic Size task;
    } next[MOST_THREADS];
} pool = {.taken = ATOMIC_FLAG_INIT, .lock = PTHREAD_MUTEX_INITIALIZER, .wake = PTHREAD_COND_INITIALIZER};

int thread_count(void) { return wanted_threads; }

void set_thread_count(int threads) { wanted_threads = smaller(larger(threads, 1), MOST_THREADS); }

static Size first_task(const Job *job, int thread) { return job->tasks * thread / job->threads; }

static void run_task(const Job *job, Size task, int thread) {
    Size start = task * job->grain;
    void *scratch = job->scratch ? job->scratch + thread * job->scratch_bytes : NULL;
    job->work(job->arguments, start, smaller(start + job->grain, job->count), scratch);
}

static void take_tasks(const Job *job, int thread) {
    for (int turn = 0; turn < job->threads; turn++) {
        int owner = (thread + turn) % job->threads;
        Size task, end = first_task(job, owner + 1);
        while (pool.next[owner].task < end && (task = pool.next[owner].task++) < end) run_task(job, task, thread);
    }
}

static int64_t nanoseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

static void wait_for_job(unsigned seen, int64_t spin_until) {
    while (pool.jobs == seen && nanoseconds() < spin_until) sched_yield();
    if (pool.jobs != seen) return;
    pthread_mutex_lock(&pool.lock);
    pool.sleeping++;
    while (pool.jobs == seen) pthread_cond_wait(&pool.wake, &pool.lock);
    pool.sleeping--;
    pthread_mutex_unlock(&pool.lock);
}

static void *help(void *number) {
    int thread = (intptr_t)number;
    for (;;) {
        unsigned seen = pool.jobs;
        pool.working++; /* before the job is read: its caller does not return while anyone is working */
        const Job *job = pool.job;
        if (job && thread < job->threads) take_tasks(job, thread);
        pool.working--;
        wait_for_job(seen, thread < wanted_threads ? nanoseconds() + SPIN_NANOSECONDS : 0);
    }
    return NULL;
}

/* A child of fork has no helpers, and whatever they held stays locked. It starts its own when it needs them. */
static void forget_helpers(void) {
    pool.helpers = 0;
    pool.working = 0;
    pool.sleeping = 0;
    pool.job = NULL;
    atomic_flag_clear(&pool.taken);
    pthread_mutex_init(&pool.lock, NULL);
    pthread_cond_init(&pool.wake, NULL);
}

__attribute__((constructor)) static void watch_forks(void) { pthread_atfork(NULL, NULL, forget_helpers); }

/* If the system refuses a thread, the others do its tasks. Signals stay with Python's threads. */
static void start_helpers(int count) {
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    pthread_t helper;
    while (pool.helpers < count && !pthread_create(&helper, NULL, help, (void *)(intptr_t)(pool.helpers + 1))) {
        pthread_detach(helper);
        pool.helpers++;
    }
    pthread_sigmask(SIG_SETMASK, &before, NULL);
}

static void run_in_pool(const Job *job) {
    if (pool.helpers < job->threads - 1) start_helpers(job->threads - 1);
    for (int thread = 0; thread < job->threads; thread++) pool.next[thread].task = first_task(job, thread);
    pool.job = job;
    pool.jobs++;
    if (pool.sleeping) {
        pthread_mutex_lock(&pool.lock);
        pthread_cond_broadcast(&pool.wake);
        pthread_mutex_unlock(&pool.lock);
    }
    take_tasks(job, 0);
    pool.job = NULL;
    while (pool.working) sched_yield();
}

const char *run_tasks(Work *work, const void *arguments, Size count, Size grain, size_t scratch_bytes) {
    if (count == 0) return NULL;
    Job job = {.work = work, .arguments = arguments, .count = count, .grain = grain, .tasks = divide_up(count, grain)};
    job.threads = smaller(wanted_threads, job.tasks);
    job.scratch_bytes = round_up(scratch_bytes, CACHE_LINE);
    char *memory = scratch_bytes ? malloc(job.threads * job.scratch_bytes + CACHE_LINE) : NULL;
    if (scratch_bytes && !memory) return OUT_OF_MEMORY;
    job.scratch = memory ? aligned(memory) : NULL;
    if (job.threads > 1 && !atomic_flag_test_and_set(&pool.taken)) {
        run_in_pool(&job);
        atomic_flag_clear(&pool.taken);
    } else {
        for (Size task = 0; task < job.tasks; task++) run_task(&job, task, 0);
    }
    free(memory);
    return NULL;
}
