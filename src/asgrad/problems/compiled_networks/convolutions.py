# mypy: allow-untyped-defs
"""The forward and backward passes of 3 × 3 convolutions with stride 2, padding 1 and ReLU.

With the channels last, a convolution is a matrix product on gathered patches. A patch ends with a
1, so the biases are the last row of the weights. The backward pass gathers the patches again, which
keeps them in the cache.

A `layer` is the tuple (height, width, input channels, output channels). `images` is a tuple (array,
step between images). Copies move whole SIMD vectors, and may write beyond a patch or an image: the
next copy or the buffer's padding takes the excess.
"""

from __future__ import annotations

from asgrad.kernels import inlined, jitable, noinline
from asgrad.kernels.matrix_product import multiply_matrices
from asgrad.kernels.simd import add, load, maximum, select_greater, store
from asgrad.kernels.tiles import load_first, store_first, zero_narrow_row
from asgrad.kernels.vectors import shifted

_PATCHES = 128  # the approximate number of patches per matrix product


@jitable
def count_patches(layer):
    """Return the number of output pixels of one image."""
    height, width, _, _ = layer
    return ((height + 1) >> 1) * ((width + 1) >> 1)


@jitable
def count_terms(layer):
    """Return the number of weights of one output channel, with its bias."""
    _, _, depth, _ = layer
    return 9 * depth + 1


@jitable
def count_weights(layer):
    """Return the number of weights and biases."""
    _, _, _, n_out = layer
    return count_terms(layer) * n_out


@jitable
def _count_together(layer):
    """Return the number of images whose patches are multiplied together."""
    return max(1, _PATCHES // count_patches(layer))


@jitable
def _round_up(size):
    """Return the length of a buffer for `size` floats, with the excess of a copy."""
    return (size + 31) >> 4 << 4


@jitable
def _patch_step(layer):
    """Return the floats between two patches."""
    return (count_terms(layer) + 15) >> 4 << 4


@jitable
def locate_buffers(layer):
    """Return the offsets of the patches, products and transposed weights, and the total size.

    The first buffer holds one padded image.
    """
    height, width, depth, n_out = layer
    n_rows = _count_together(layer) * count_patches(layer)
    patches = _round_up((height + 2) * (width + 2) * depth)
    products = patches + _round_up(n_rows * _patch_step(layer))
    transposed = products + _round_up(n_rows * n_out)
    return patches, products, transposed, transposed + _round_up(n_out * _patch_step(layer))


@inlined
def _clear_padded(layer, padded):
    """Set the buffer of a padded image to zero."""
    height, width, depth, _ = layer
    zero, vector = zero_narrow_row(padded)
    for i in range(0, (height + 2) * (width + 2) * depth, vector):
        store(padded, i, zero)


@noinline
def _gather_patches(layer, images, count, padded, patches):
    """Copy each patch of `count` images to a row of `patches`."""
    height, width, depth, _ = layer
    line, step, (zero, vector) = width * depth, _patch_step(layer), zero_narrow_row(padded)
    stride, at = line + 2 * depth, 0
    _clear_padded(layer, padded)
    for n in range(count):
        for y in range(height):
            source = shifted(images[0], n * images[1] + y * line)
            for j in range(0, line, vector):
                store(padded, (y + 1) * stride + depth + j, load_first(source, j, zero, line - j))
        for y in range(0, height, 2):
            for x in range(0, width, 2):
                for i in range(3):
                    source = shifted(padded, (y + i) * stride + x * depth)
                    for j in range(0, 3 * depth, vector):
                        store(patches, at + 3 * i * depth + j, load(source, j, zero))
                patches[at + 9 * depth] = 1
                at += step


@noinline
def _scatter_patches(layer, images, count, padded, patches):
    """Replace the units of `count` images by their derivatives, given those of their patches."""
    height, width, depth, _ = layer
    line, step, (zero, vector) = width * depth, _patch_step(layer), zero_narrow_row(padded)
    stride, at = line + 2 * depth, 0
    for n in range(count):
        _clear_padded(layer, padded)
        for y in range(0, height, 2):
            for x in range(0, width, 2):
                for i in range(3):
                    sums = shifted(padded, (y + i) * stride + x * depth)
                    for j in range(0, 3 * depth, vector):
                        part = load_first(patches, at + 3 * i * depth + j, zero, 3 * depth - j)
                        store(sums, j, add(load(sums, j, zero), part))
                at += step
        for y in range(height):
            units = shifted(images[0], n * images[1] + y * line)
            sums = shifted(padded, (y + 1) * stride + depth)
            for j in range(0, line, vector):
                slopes = select_greater(load(units, j, zero), zero, load(sums, j, zero), zero)
                store_first(units, j, slopes, line - j)


@noinline
def convolve(layer, weights, inputs, outputs, n_images, buffers, rounding):
    """Write the units of a layer to `outputs`."""
    _, _, _, n_out = layer
    n_patches, together = count_patches(layer), _count_together(layer)
    offsets, size = locate_buffers(layer), n_patches * n_out
    patches, products = shifted(buffers, offsets[0]), shifted(buffers, offsets[1])
    zero, vector = zero_narrow_row(buffers)
    left, right = (patches, _patch_step(layer), 1), (weights, n_out, 1)
    for first in range(0, n_images, together):
        count = min(together, n_images - first)
        images = shifted(inputs[0], first * inputs[1]), inputs[1]
        _gather_patches(layer, images, count, buffers, patches)
        shape = count * n_patches, n_out, count_terms(layer)
        multiply_matrices(products, n_out, left, right, shape, False, rounding)
        for n in range(count):
            units = shifted(outputs[0], (first + n) * outputs[1])
            for j in range(0, size, vector):
                store(units, j, maximum(load(products, n * size + j, zero), zero))


@noinline
def backpropagate(layer, weights, inputs, slopes, n_images, buffers, rounding, out, flags):
    """Write or add a layer's gradient to `out`, given the derivatives `slopes` of its outputs.

    `flags` selects whether to add, and whether to replace the `inputs` by their derivatives.
    """
    adds, replaces = flags
    _, _, _, n_out = layer
    n_patches, together = count_patches(layer), _count_together(layer)
    n_terms, step = count_terms(layer), _patch_step(layer)
    offsets, size = locate_buffers(layer), n_patches * n_out
    patches, products = shifted(buffers, offsets[0]), shifted(buffers, offsets[1])
    zero, vector = zero_narrow_row(buffers)
    transposed, rows = shifted(buffers, offsets[2]), (products, n_out, 1)
    for j in range(n_out if replaces else 0):  # otherwise each product would transpose them
        for k in range(n_terms - 1):
            transposed[j * step + k] = load(weights, k * n_out + j, weights[0])
    for first in range(0, n_images, together):
        count = min(together, n_images - first)
        images = shifted(inputs[0], first * inputs[1]), inputs[1]
        _gather_patches(layer, images, count, buffers, patches)
        for n in range(count):
            for j in range(0, size, vector):
                store(products, n * size + j, load(slopes[0], (first + n) * slopes[1] + j, zero))
        shape = n_terms, n_out, count * n_patches
        multiply_matrices(out, n_out, (patches, 1, step), rows, shape, adds or first > 0, rounding)
        if replaces:
            shape = count * n_patches, n_terms - 1, n_out
            multiply_matrices(patches, step, rows, (transposed, step, 1), shape, False, rounding)
            _scatter_patches(layer, images, count, buffers, patches)
