/* The arithmetic of the methods along a trace. */
#pragma once
#include <string.h>

#include "models.h"
#include "trace.h"

/* The models after certain steps, which increase from 0. */
typedef struct {
    int count, steps[MAX_EVALUATIONS];
    Lanes models[MAX_EVALUATIONS][MAX_PARAMETERS];
} Snapshots;

/* Train from the zero model, and fill in the models of `regular` and `dense`.
   `order` lists the rows of the workers' shards. */
static void train(
    const Problem *problem, const int *order, int seed, const Recipe *recipe, const Trace *trace,
    Lanes rates, Snapshots *regular, Snapshots *dense
) {
    int n = problem->n_workers, dim = problem->n_features * problem->n_outputs;
    int method = recipe->method, form = recipe->form;
    Lanes x[dim], gradient[dim], sum[dim], server_buffer[dim], period_sum[dim];
    Lanes read_models[n][dim], latest_gradients[n][dim], worker_buffers[n][dim];
    for (int j = 0; j < dim; j++) x[j] = sum[j] = server_buffer[j] = period_sum[j] = broadcast(0);
    memset(read_models, 0, sizeof read_models);
    memset(latest_gradients, 0, sizeof latest_gradients);
    memset(worker_buffers, 0, sizeof worker_buffers);
    memcpy(regular->models[0], x, sizeof x);
    memcpy(dense->models[0], x, sizeof x);

    float beta = recipe->momentum, weight = method == RINGMASTER ? 1 : 1.f / recipe->size;
    int step = 0, n_regular = 1, n_dense = 1, minibatch[problem->batch];
    for (const Job *job = trace->jobs; job < trace->jobs + trace->n_jobs; job++) {
        int worker = job->worker;
        if (job->is_used || form == ON_WORKERS) { /* a dropped gradient still enters that buffer */
            const int *rows = order + (problem->is_shared ? 0 : worker * problem->shard_size);
            if (problem->batch < problem->shard_size) {
                uint64_t state = start_stream(seed, MINIBATCHES, worker, job->number);
                draw_minibatch(problem, state, rows, minibatch);
                rows = minibatch;
            }
            const Lanes *model = method == M_SYNC ? x : read_models[worker];
            compute_gradient(problem, rows, problem->batch, model, gradient);
            if (form == ON_WORKERS)
                for (int j = 0; j < dim; j++) {
                    worker_buffers[worker][j] = beta * worker_buffers[worker][j] + gradient[j];
                    gradient[j] += beta * worker_buffers[worker][j];
                }
            if (method == ACE)
                for (int j = 0; j < dim; j++) {
                    sum[j] += gradient[j] - latest_gradients[worker][j];
                    latest_gradients[worker][j] = gradient[j];
                }
            else if (job->is_used)
                for (int j = 0; j < dim; j++) sum[j] += gradient[j];
        }
        if (job->ends_step) {
            int ends_period = ++step % recipe->every == 0;
            for (int j = 0; j < dim; j++) {
                Lanes direction = sum[j] * weight;
                if (method != ACE) sum[j] = broadcast(0);
                if (form == ON_SERVER) {
                    server_buffer[j] = beta * server_buffer[j] + direction;
                    direction += beta * server_buffer[j];
                } else if (form == DELAYED) {
                    direction *= 1.f / recipe->every;
                    period_sum[j] += direction;
                    if (ends_period) {
                        server_buffer[j] = beta * server_buffer[j] + period_sum[j];
                        direction += beta * server_buffer[j];
                        period_sum[j] = broadcast(0);
                    }
                }
                x[j] -= rates * direction;
            }
            if (n_regular < regular->count && step == regular->steps[n_regular])
                memcpy(regular->models[n_regular++], x, sizeof x);
            if (n_dense < dense->count && step == dense->steps[n_dense])
                memcpy(dense->models[n_dense++], x, sizeof x);
        }
        if (method != M_SYNC)
            for (int j = 0; j < dim; j++) read_models[worker][j] = x[j];
    }
}
