"""Writers for the little-endian fields of compressed tensors, and a reader that checks lengths before it allocates.

The codecs build their formats from these. A code is a small unsigned integer that stands for a quantised value, and a
scale is the factor that turns it back into a float.
"""

from __future__ import annotations

from math import frexp
from typing import Final

import numpy as np

from fog_common.errors import WireError
from fog_common.wire.tensors import Buffer
from fog_learning.core.arrays import Array

MIN_SCALE: Final = 2.0**-100
"""A smaller scale travels as 0, so no decoded value is subnormal: processors differ in whether they flush those."""
MAX_SCALE: Final = 2.0**120
MAX_VALUE: Final = 2.0**50
"""The largest absolute value that a codec accepts. A sum of many squares of such values still fits into float32."""
FLOAT16_EXPONENTS: Final = range(-100, 100)
PACKING_SHIFTS: Final = {8: (), 4: (4,), 2: (6, 12)}
"""For each code width in bits, the shifts that convert between packed codes and one code per byte."""


def is_encodable(values: Array) -> bool:
    """Whether all values lie within ±MAX_VALUE. A NaN fails the comparisons, so it is not encodable."""
    return -MAX_VALUE <= float(values.min(initial=0)) <= float(values.max(initial=0)) <= MAX_VALUE


def write_varint(number: int) -> bytes:
    """Encode a number with seven bits per byte, lowest first. The top bit says that another byte follows."""
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + write_varint(number >> 7)


def write_bit_fields(codes: Array, bits: int) -> bytes:
    """Pack unsigned codes of `bits` bits each, starting in the lowest bits of the first byte."""
    if bits == 1:
        return np.packbits(codes, bitorder="little").tobytes()
    if bits in (2, 4, 8):
        codes_per_byte = 8 // bits
        if len(codes) % codes_per_byte:
            codes = np.pad(codes, (0, -len(codes) % codes_per_byte))
        codes = np.ascontiguousarray(codes, np.uint8)
        # Each word holds the codes of one byte, which the shifts move together.
        words = codes.view(f"<u{codes_per_byte}")
        for shift in PACKING_SHIFTS[bits]:
            words = words >> shift | words
        return words.astype(np.uint8).tobytes()
    unpacked_bits = np.empty((len(codes), bits), np.uint8)
    for bit_index in range(bits):
        unpacked_bits[:, bit_index] = codes >> bit_index & 1
    return np.packbits(unpacked_bits, bitorder="little").tobytes()


def write_float16(values: Array) -> bytes:
    """Encode the values as float16 times one power of two, which puts the largest near the top of float16's range."""
    _, largest_exponent = frexp(float(np.abs(values).max(initial=0)))
    exponent = max(largest_exponent - 15, FLOAT16_EXPONENTS.start)  # 2**15 is float16's largest power of two
    return exponent.to_bytes(1, "little", signed=True) + (values * 2.0**-exponent).astype("<f2").tobytes()


def round_to_bfloat16(scales: Array, round_up: bool = False) -> Array:
    """Round non-negative scales to bfloat16, up or to the nearest. They stay float32, with the lower 16 bits zero."""
    scales = np.where(scales < MIN_SCALE, 0, scales).astype(np.float32)
    rounding_offset = np.uint32(0xFFFF if round_up else 0x8000)
    return np.asarray((scales.view(np.uint32) + rounding_offset) & np.uint32(0xFFFF0000)).view(np.float32)


def write_scales(scales: Array) -> bytes:
    """Encode scales from `round_to_bfloat16` in two bytes each."""
    return (scales.view(np.uint32) >> 16).astype("<u2").tobytes()


def write_magnitude(value: float) -> bytes:
    """Encode a single scale as float32, which is more precise than `write_scales`."""
    return np.array(value if value >= MIN_SCALE else 0, "<f4").tobytes()


def bfloat16_to_float32(fields: Array) -> Array:
    """The inverse of `write_scales`, from uint16."""
    return (fields.astype(np.uint32) << 16).view(np.float32)


def valid_scales(scales: Array) -> Array:
    with np.errstate(invalid="ignore"):
        is_positive_zero = (scales == 0) & ~np.signbit(scales)
        is_in_range = (scales >= MIN_SCALE) & (scales <= MAX_SCALE)
        return np.asarray(is_positive_zero | is_in_range)


def _require_valid_scales(scales: Array) -> Array:
    if not valid_scales(scales).all():
        raise WireError("compressed values: a scale is negative, too small, too large or not a number")
    return scales


class FieldReader:
    """Reads the fields that the functions above write. Every method raises WireError for malformed content."""

    def __init__(self, content: Buffer) -> None:
        self._unread = memoryview(content).cast("B")

    @property
    def bits_left(self) -> int:
        return 8 * len(self._unread)

    def read_bytes(self, size_bytes: int) -> memoryview:
        if size_bytes > len(self._unread):
            raise WireError(f"compressed values: a field needs {size_bytes} bytes, {len(self._unread)} are left")
        field, self._unread = self._unread[:size_bytes], self._unread[size_bytes:]
        return field

    def require_end(self) -> None:
        if len(self._unread):
            raise WireError(f"compressed values: {len(self._unread)} bytes follow the last field")

    def read_varint(self, name: str, max_value: int) -> int:
        number = 0
        for shift in range(0, 63, 7):
            byte = self.read_bytes(1)[0]
            number |= (byte & 127) << shift
            if number > max_value:
                break
            if byte < 128:
                return number
        raise WireError(f"compressed values: {name} is more than {max_value}")

    def read_array(self, dtype: str, count: int) -> Array:
        """Return the next `count` values as a view of the content, without copying."""
        return np.frombuffer(self.read_bytes(count * np.dtype(dtype).itemsize), dtype)

    def read_floats(self, dtype: str, count: int) -> Array:
        values = self.read_array(dtype, count)
        if not np.isfinite(values).all():
            raise WireError("compressed values: a value is not finite")
        return values

    def read_bit_fields(self, count: int, bits: int) -> Array:
        """Return `count` codes, as uint8 if they have up to 8 bits and otherwise as int64."""
        packed = self.read_array("u1", -(-count * bits // 8))
        bits_in_last_byte = count * bits % 8
        if bits_in_last_byte and packed[-1] >> bits_in_last_byte:
            raise WireError("compressed values: bits are set after the last code")
        if bits == 8:
            return packed
        if bits in (2, 4):
            words = packed.astype(f"<u{8 // bits}")
            for shift in PACKING_SHIFTS[bits]:
                words |= words << shift
            codes = words.view(np.uint8)[:count]
            codes &= (1 << bits) - 1
            return codes
        unpacked_bits = np.unpackbits(packed, count=count * bits, bitorder="little")
        if bits == 1:
            return unpacked_bits
        wide_codes: Array = np.zeros(count, np.uint8 if bits < 8 else np.int64)
        for bit_index in range(bits):
            wide_codes |= unpacked_bits[bit_index::bits].astype(wide_codes.dtype) << bit_index
        return wide_codes

    def read_float16(self, count: int) -> Array:
        """Read what `write_float16` wrote, and return it as float32."""
        exponent = int.from_bytes(self.read_bytes(1), "little", signed=True)
        if exponent not in FLOAT16_EXPONENTS:
            raise WireError(f"compressed values: the exponent {exponent} is out of range")
        return self.read_floats("<f2", count).astype(np.float32) * np.float32(2.0**exponent)

    def read_scales(self, count: int) -> Array:
        return _require_valid_scales(bfloat16_to_float32(self.read_array("<u2", count)))

    def read_magnitude(self) -> np.float32:
        magnitude: np.float32 = np.float32(_require_valid_scales(self.read_floats("<f4", 1))[0])
        return magnitude
