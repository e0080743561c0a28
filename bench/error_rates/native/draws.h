/* Job times and minibatches. As in asgrad, a draw depends only on the seed, the worker and the
   number of its job, so that methods are paired. The numbers themselves differ from asgrad's. */
#pragma once
#include <math.h>
#include <stdint.h>

#include "inputs.h"

enum Stream { JOB_TIMES = 1, MINIBATCHES };

static inline uint64_t splitmix(uint64_t z) {
    z += 0x9e3779b97f4a7c15;
    z = (z ^ z >> 30) * 0xbf58476d1ce4e5b9;
    z = (z ^ z >> 27) * 0x94d049bb133111eb;
    return z ^ z >> 31;
}

static inline uint64_t start_stream(int seed, enum Stream stream, int worker, int number) {
    return splitmix((uint64_t)seed << 36 | (uint64_t)stream << 32 | worker << 24 | number);
}

/* A gamma variable with a whole shape is a sum of exponential ones. */
static double draw_duration(const Problem *problem, int seed, int worker, int number) {
    if (!problem->gamma_shape) return problem->mean_times[worker];
    uint64_t state = start_stream(seed, JOB_TIMES, worker, number);
    float product = 1;
    for (int i = 0; i < problem->gamma_shape; i++) {
        state = splitmix(state);
        product *= ((state >> 41) + .5f) / (1 << 23);
    }
    return -logf(product) / problem->gamma_shape * problem->mean_times[worker];
}

/* Write a sample of `shard` without replacement to `rows`, by Floyd's algorithm. */
static void draw_minibatch(const Problem *problem, uint64_t state, const int *shard, int *rows) {
    for (int i = 0; i < problem->batch; i++) {
        state = splitmix(state);
        int last = problem->shard_size - problem->batch + i, is_taken = 0;
        int row = shard[(state >> 32) * (last + 1) >> 32];
        for (int j = 0; j < i; j++) is_taken |= rows[j] == row;
        rows[i] = is_taken ? shard[last] : row;
    }
}
