/* The event loop: which jobs finish in which order, and when the server steps. */
#pragma once
#include "draws.h"

#define LATEST_TIED(time) ((time) * (1 + 1e-12))

typedef struct {
    int worker, number; /* the number counts that worker's jobs */
    char is_used, ends_step;
} Job;

typedef struct {
    int n_jobs, n_steps;
    Job jobs[MAX_JOBS];
    double step_times[MAX_JOBS + 1]; /* entry 0 belongs to the initial model */
} Trace;

/* Fill `trace` with the jobs up to `budget` seconds. Return 0 if they do not fit. */
static int simulate(
    const Problem *problem, const Recipe *recipe, int seed, double budget, Trace *trace
) {
    int n = problem->n_workers, method = recipe->method, n_received = 0;
    int numbers[MAX_WORKERS] = {0}, read_steps[MAX_WORKERS] = {0}, start_order[MAX_WORKERS] = {0};
    double ends[MAX_WORKERS];
    for (int i = 0; i < n; i++) ends[i] = draw_duration(problem, seed, i, 0);
    for (trace->n_jobs = trace->n_steps = 0; trace->n_jobs < MAX_JOBS; trace->n_jobs++) {
        int worker = 0;
        double now = ends[0];
        for (int i = 1; i < n; i++) {
            worker = ends[i] < now ? i : worker;
            now = ends[i] < now ? ends[i] : now;
        }
        if (!problem->gamma_shape) /* in a tie, the older job ends first */
            for (int i = 0; i < n; i++)
                if (ends[i] == now && start_order[i] < start_order[worker]) worker = i;
        if (now > LATEST_TIED(budget)) return 1;

        int delay = trace->n_steps - read_steps[worker], is_used = 1, ends_step;
        if (method == RINGMASTER) {
            ends_step = is_used = delay < recipe->size;
        } else if (method == ACE) { /* it waits for the first gradient of every worker */
            n_received += numbers[worker] == 0;
            ends_step = n_received == n;
        } else {
            is_used = method != RENNALA || delay == 0;
            ends_step = is_used && ++n_received % recipe->size == 0;
        }
        trace->jobs[trace->n_jobs] = (Job){worker, numbers[worker], is_used, ends_step};
        if (ends_step) trace->step_times[++trace->n_steps] = now;

        if (method != M_SYNC) {
            ends[worker] = now + draw_duration(problem, seed, worker, ++numbers[worker]);
            read_steps[worker] = trace->n_steps;
            start_order[worker] = trace->n_jobs + 1;
        } else if (ends_step) {
            for (int i = 0; i < n; i++)
                ends[i] = now + draw_duration(problem, seed, i, ++numbers[i]);
        } else {
            ends[worker] = INFINITY;
        }
    }
    return 0;
}
