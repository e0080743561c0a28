/* The description of a run. simulator.py has the same structures and enumerations. */
#pragma once

enum { MAX_PARAMETERS = 18, MAX_WORKERS = 32, MAX_EVALUATIONS = 128, MAX_JOBS = 200000 };
enum Model { LEAST_SQUARES, LOGISTIC, SOFTMAX };
enum Method { M_SYNC, RENNALA, BUFFERED, RINGMASTER, ACE };
enum MomentumForm { NO_MOMENTUM, ON_SERVER, ON_WORKERS, DELAYED };

typedef struct {
    int model, n_rows, n_features, n_outputs, n_workers, shard_size, is_shared, batch;
    int ranks_gradient_norm;
    int gamma_shape; /* of the job times; 0 if they are fixed */
    double regularization, target;
    const double *mean_times;
    const float *features, *labels;
} Problem;

typedef struct {
    int method;
    int size; /* the gradients per step, or the delay from which Ringmaster drops a gradient */
    int form;
    int every; /* the period of delayed momentum */
    double momentum;
} Recipe;
