/* The smoothing of curves, as in asgrad/experiments/_statistics.py. */
#pragma once
#include <stdlib.h>

#include "inputs.h"
#include "lanes.h"

enum { NARROW = 2, MOST_PER_SIDE = 15 }; /* values on each side of a window's center */

/* Return the median around `center`. The start of the curve is repeated, and its end mirrored. */
static Lanes window_median(const Lanes *curve, int size, int center, int half) {
    Lanes window[2 * MOST_PER_SIDE + 1];
    int n_side = half < MOST_PER_SIDE ? half : MOST_PER_SIDE;
    for (int j = -n_side; j <= n_side; j++) {
        int i = center + (half > n_side ? (int)rint(j * half / (double)n_side) : j);
        window[j + n_side] = curve[abs(size - 1 - abs(size - 1 - (i < 0 ? 0 : i))) % size];
    }
    return median(window, 2 * n_side + 1);
}

static void take_worst_from_here(Lanes *curve, int size) {
    for (int i = size - 2; i >= 0; i--) curve[i] = maximum(curve[i], curve[i + 1]);
}

/* Write `sustained_curve` of `curve` to `out`. */
static void smooth_sustained(const Lanes *curve, int size, Lanes *out) {
    for (int i = 0; i < size; i++) out[i] = window_median(curve, size, i, NARROW);
    take_worst_from_here(out, size);
}

/* Write `forgiving_curve` of `curve` to `out`. Evaluation i saw the model `seen[i]` of
   `n_models` distinct ones, which have `steps` and `values`. */
static void smooth_forgiving(
    const Lanes *curve, const int *seen, int size, const Lanes *values, const int *steps,
    int n_models, Lanes *out
) {
    Lanes narrow[MAX_EVALUATIONS], wide[MAX_EVALUATIONS], best = broadcast(INFINITY);
    for (int i = 0; i < size; i++) out[i] = narrow[i] = window_median(curve, size, i, NARROW);
    for (int i = 0, first = 0; i < n_models; i++) {
        while (steps[first] < .75 * steps[i]) first++;
        wide[i] = window_median(values, n_models, i, i - first > NARROW ? i - first : NARROW);
    }
    take_worst_from_here(out, size);
    take_worst_from_here(wide, n_models);
    for (int i = 0; i < size; i++) {
        best = minimum(best, narrow[i]);
        out[i] = maximum(minimum(out[i], wide[seen[i]]), best);
    }
}

/* Return the first index at which `curve` meets `target`, or -1. */
static int find_crossing(const Lanes *curve, int size, int lane, double target) {
    for (int i = 0; i < size; i++)
        if (curve[i][lane] <= target) return i;
    return -1;
}

/* Return the time of the crossing between the evaluations `i` - 1 and `i`. */
static double interpolate(const Lanes *curve, const double *times, int i, int lane, double target) {
    if (i == 0 || !isfinite(curve[i - 1][lane] + curve[i][lane])) return times[i];
    double share = (curve[i - 1][lane] - target) / (curve[i - 1][lane] - curve[i][lane]);
    return times[i - 1] + share * (times[i] - times[i - 1]);
}
