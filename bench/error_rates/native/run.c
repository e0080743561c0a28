/* Simulates, trains and scores one seed at N_LANES learning rates. Not thread-safe. */
#include "smoothing.h"
#include "training.h"

/* As in measuring/_run_start.py: a run that meets the target within EARLY evaluations is timed by
   a dense start, which covers DENSE_LENGTH evaluations. */
enum { EARLY = 4, DENSE_LENGTH = 6, PADDING = 3 };

static Trace trace;
static Snapshots regular, dense;

/* Choose the steps of the snapshots, and write the regular one of each evaluation to `seen`.
   Return the number of evaluations after time 0 that precede the first step. */
static int plan_snapshots(const double *times, int n_times, int *seen) {
    int n_idle = 0, last_dense = 0;
    regular.count = dense.count = 1;
    seen[0] = 0;
    for (int i = 1, step = 0; i < n_times; i++) {
        while (step < trace.n_steps && trace.step_times[step + 1] <= LATEST_TIED(times[i])) step++;
        if (step > regular.steps[regular.count - 1]) regular.steps[regular.count++] = step;
        seen[i] = regular.count - 1;
        n_idle += step == 0;
        if (i - n_idle <= DENSE_LENGTH) last_dense = step;
    }
    for (double step = 1; step < last_dense; step *= 1.2)
        if (rint(step) > dense.steps[dense.count - 1]) dense.steps[dense.count++] = rint(step);
    if (last_dense > dense.steps[dense.count - 1]) dense.steps[dense.count++] = last_dense;
    return n_idle;
}

/* Replace the times of the lanes that are `is_early` by those of the dense start. */
static void time_dense_start(
    const Problem *problem, const int *order, const int *is_early, float *out_times
) {
    Lanes values[MAX_EVALUATIONS], curve[MAX_EVALUATIONS];
    double times[MAX_EVALUATIONS];
    for (int i = 0; i < dense.count; i++) {
        values[i] = evaluate(problem, order, dense.models[i]);
        times[i] = trace.step_times[dense.steps[i]];
    }
    for (int i = 0; i < PADDING; i++) values[dense.count + i] = broadcast(-INFINITY);
    smooth_sustained(values, dense.count + PADDING, curve);
    for (int lane = 0; lane < N_LANES; lane++) {
        if (!is_early[lane]) continue;
        int hit = find_crossing(curve, dense.count, lane, problem->target);
        int has_gap = hit > 0 && dense.steps[hit] - dense.steps[hit - 1] > 1;
        if (hit < 0) out_times[lane] = times[dense.count - 1];
        else if (!has_gap) out_times[lane] = times[hit];
        else out_times[lane] = interpolate(curve, times, hit, lane, problem->target);
    }
}

/* Write each rate's sustained time (infinite after a miss) and final value (NaN if it diverged).
   The run is evaluated at `times`. Return 0 if it exceeds the limits of inputs.h. */
int run(
    const Problem *problem, const Recipe *recipe, const int *order, int seed, const float *rates,
    const double *times, int n_times, float *out_times, float *out_finals
) {
    if (problem->n_workers > MAX_WORKERS || n_times > MAX_EVALUATIONS) return 0;
    if (!simulate(problem, recipe, seed, times[n_times - 1], &trace)) return 0;
    int seen[MAX_EVALUATIONS], n_idle = plan_snapshots(times, n_times, seen);
    Lanes rate_lanes;
    memcpy(&rate_lanes, rates, sizeof rate_lanes);
    train(problem, order, seed, recipe, &trace, rate_lanes, &regular, &dense);

    Lanes values[MAX_EVALUATIONS], curve[MAX_EVALUATIONS], smoothed[MAX_EVALUATIONS], peak = {0};
    for (int i = 0; i < regular.count; i++) {
        values[i] = evaluate(problem, order, regular.models[i]);
        peak = maximum(peak, values[i]);
    }
    for (int i = 0; i < n_times; i++) curve[i] = values[seen[i]];
    smooth_forgiving(curve, seen, n_times, values, regular.steps, regular.count, smoothed);
    int n_final = ceil(.2 * (n_times - 1) - 1e-9);
    Lanes finals = median(curve + n_times - n_final, n_final);

    float limit = (problem->ranks_gradient_norm ? 1e8 : 1e16) * fmax(values[0][0], 1);
    int is_early[N_LANES], is_any_early = 0;
    for (int lane = 0; lane < N_LANES; lane++) {
        int is_stable = peak[lane] < limit;
        int hit = is_stable ? find_crossing(smoothed, n_times, lane, problem->target) : -1;
        out_finals[lane] = is_stable ? finals[lane] : NAN;
        out_times[lane] =
            hit < 0 ? INFINITY : interpolate(smoothed, times, hit, lane, problem->target);
        is_early[lane] = n_idle < hit && hit <= n_idle + EARLY;
        is_any_early |= is_early[lane];
    }
    if (is_any_early) time_dense_start(problem, order, is_early, out_times);
    return 1;
}
