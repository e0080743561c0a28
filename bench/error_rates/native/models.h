/* The losses and gradients of the linear models. */
#pragma once
#include <stddef.h>

#include "inputs.h"
#include "lanes.h"

#define UNROLL _Pragma("GCC unroll 18")

/* Return the mean loss of `rows` if `gradient` is NULL; otherwise write their mean gradient.
   The numbers of features (d) and outputs (k) are constants in each inlined copy. */
static inline __attribute__((always_inline)) Lanes visit_rows(
    const Problem *problem, const int *rows, int count, const Lanes *restrict x,
    Lanes *restrict gradient, int d, int k
) {
    Lanes loss = {0}, sums[MAX_PARAMETERS], z[3];
    Lanes product = broadcast(1); /* of the terms whose logarithms the loss still lacks */
    UNROLL for (int j = 0; j < d * k; j++) sums[j] = broadcast(0);
    for (int r = 0; r < count; r++) {
        const float *a = problem->features + rows[r] * d, y = problem->labels[rows[r]];
        UNROLL for (int c = 0; c < k; c++) z[c] = broadcast(0);
        UNROLL for (int j = 0; j < d; j++)
            UNROLL for (int c = 0; c < k; c++) z[c] += a[j] * x[j * k + c];
        /* Each branch replaces the outputs z by the derivatives of the loss. */
        if (k > 1) {
            Lanes top = z[0], sum = {0};
            UNROLL for (int c = 0; c < k; c++) top = maximum(top, z[c]);
            UNROLL for (int c = 0; c < k; c++) {
                loss += (float)(c == y) * (top - z[c]);
                z[c] = exp_negative(z[c] - top);
                sum += z[c];
            }
            product *= sum;
            Lanes scale = 1 / sum;
            UNROLL for (int c = 0; c < k; c++) z[c] = z[c] * scale - (float)(c == y);
        } else if (problem->model == LEAST_SQUARES) {
            z[0] -= y;
            loss += .5f * z[0] * z[0];
        } else {
            Lanes margin = y * z[0], e = exp_negative(minimum(margin, -margin));
            loss += maximum(-margin, broadcast(0));
            product *= 1 + e;
            z[0] = -y * where(margin > 0, e, broadcast(1)) / (1 + e);
        }
        if (gradient) {
            UNROLL for (int j = 0; j < d; j++)
                UNROLL for (int c = 0; c < k; c++) sums[j * k + c] += a[j] * z[c];
        } else if (r % 16 == 15 || r == count - 1) {
            loss += logarithm(product);
            product = broadcast(1);
        }
    }
    float l2 = problem->regularization;
    if (gradient) {
        UNROLL for (int j = 0; j < d * k; j++) gradient[j] = sums[j] * (1.f / count) + l2 * x[j];
        return broadcast(0);
    }
    loss /= (float)count;
    for (int j = 0; j < d * k; j++) loss += l2 / 2 * x[j] * x[j];
    return loss;
}

static void compute_gradient(
    const Problem *problem, const int *rows, int count, const Lanes *x, Lanes *gradient
) {
    if (!gradient) __builtin_unreachable(); /* lets the compiler drop the loss */
    if (problem->model == SOFTMAX) visit_rows(problem, rows, count, x, gradient, 6, 3);
    else if (problem->n_features == 6) visit_rows(problem, rows, count, x, gradient, 6, 1);
    else visit_rows(problem, rows, count, x, gradient, 12, 1);
}

static Lanes compute_loss(const Problem *problem, const int *rows, int count, const Lanes *x) {
    if (problem->model == SOFTMAX) return visit_rows(problem, rows, count, x, NULL, 6, 3);
    if (problem->n_features == 6) return visit_rows(problem, rows, count, x, NULL, 6, 1);
    return visit_rows(problem, rows, count, x, NULL, 12, 1);
}

/* Return the ranked metric of the model `x` on all rows; infinity replaces NaN. */
static Lanes evaluate(const Problem *problem, const int *rows, const Lanes *x) {
    Lanes value = {0}, gradient[MAX_PARAMETERS];
    if (problem->ranks_gradient_norm) {
        compute_gradient(problem, rows, problem->n_rows, x, gradient);
        for (int j = 0; j < problem->n_features * problem->n_outputs; j++)
            value += gradient[j] * gradient[j];
        for (int lane = 0; lane < N_LANES; lane++) value[lane] = sqrtf(value[lane]);
    } else {
        value = compute_loss(problem, rows, problem->n_rows, x);
    }
    return where(value < 1e30f, value, broadcast(INFINITY));
}
