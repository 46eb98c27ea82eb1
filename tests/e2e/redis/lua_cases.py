"""Scripts that use Lua's libraries, and their evaluation."""

from .resp import RespClient

NUMBERS = {
    "19.99": "19.99",
    "0.1 + 0.2": "0.30000000000000004",
    "1790000000000000000": "1790000000000000000",
    "-2^62": "-4611686018427387904",
    "2^63": "9223372036854776000",
    "1e19": "1e+19",
    "1.2345678901234e19": "12345678901234000000",
    "0.000001": "0.000001",
    "1e-7": "1e-7",
    "0.00012345": "1.2345e-4",
    "0.0012345": "0.0012345",
    "67924.93046989979": "6.792493046989979e+4",
    "1790000000.123456": "1790000000.123456",
    "-1/0": "-inf",
}
TERMS = {
    r"struct.pack('>HI3c2sx', 0x4142, 0x434445, 'FGH', 'I') == 'ABCDEFGI\0\0'": "true",
    r"struct.pack('<!4 b i2 l', -1, 2, -3) == '\255\0\2\0\253\255\255\255\255\255\255\255'": "true",
    "struct.unpack('bBhd>f', struct.pack('bBhd>f', -1, -1, -300, 19.99, 0.5))": "-1 255 -300 19.99 0.5 17",
    "struct.unpack('Bc0s', '.' .. struct.pack('Bc0s', 3, 'abc', 'de'), 2)": "abc de 9",
    "struct.size('!bd'), struct.size('bdi3c5')": "16 17",
    "(pcall(struct.unpack, 'i', 'abc')), (pcall(struct.size, 's'))": "false false",
    "(pcall(struct.pack, 'q', 1))": "false",
    "bit.rol(0x12345678, 8), bit.ror(1, 1)": "878082066 -2147483648",
    "bit.bswap(0x12345678), bit.band('0xff', 15)": "2018915346 15",
    "cmsgpack.unpack_one(cmsgpack.pack(1, 'a', 3), 1)": "3 a",
    "cmsgpack.unpack_limit(cmsgpack.pack(1, 'a', 3), 2, 1)": "-1 a 3",
    "cmsgpack.unpack_limit(cmsgpack.pack(1, 2), 0, 0)": "1 2",
    "cjson.encode_sparse_array()": "false 2 10",
    "cjson.new().encode_sparse_array(true), (pcall(cjson.encode, {[20] = 1}))": "true false",
    "json.encode_sparse_array(true), json.encode({[20] = 1})": 'true {"20":1}',
    "json.encode_number_precision(3), json.encode(3.14159), cjson.encode(19.99)": "3 3.14 19.99",
    "json.encode_invalid_numbers('null'), json.encode({1/0})": "null [null]",
    "json.encode_max_depth(1), json.encode({1}), (pcall(json.encode, {{1}}))": "1 [1] false",
    "json.decode_max_depth(1), json.decode('[1]')[1], (pcall(json.decode, '[[1]]'))": "1 1 false",
    "json.encode_keep_buffer('off')": "false",
    "json.decode_invalid_numbers(false), (pcall(json.decode, 'NaN'))": "false false",
    "#cjson.encode(cjson.decode(('['):rep(900) .. '1' .. (']'):rep(900)))": "1801",
    """unpack(cjson.decode('[nan, -inf, 0x10, +1, 01, 1., "01 nan"]'))""": "nan -inf 16 1 1 1 01 nan",
    "select('#', pcall(function() end)), rawget(_G, 'redis') == redis, next(math) ~= nil": "1 true true",
    """select(2, pcall(loadstring('error("x")', '=name'))), (loadstring(5)) == nil""": "name:1: x true",
    "bit.tobit(1/0), #cmsgpack.pack(2^127), redis.sha1hex({}) == redis.sha1hex('')": "0 5 true",
    "rawget(_G, 'getfenv') == nil, rawget(_G, 'setfenv') == nil": "true true",
    "redis.acl_check_cmd('get', 'k'), (pcall(redis.acl_check_cmd, 'nothing'))": "true false",
    r"(pcall(cmsgpack.unpack, '\129\202\127\192\0\0\1'))": "false",
    "redis.breakpoint(), (pcall(redis.log, 1)), (pcall(redis.set_repl, 9))": "false false false",
    "load(coroutine.wrap(function() coroutine.yield('return 7') end))()": "7",
}
CASES = {f"redis.call('echo', {it})": text for it, text in NUMBERS.items()} | TERMS


def evaluated(redis: RespClient, terms: str) -> str:
    script = f"""local json, all = cjson.new(), {{}}
        for place, it in ipairs({{(function() return {terms} end)()}}) do all[place] = tostring(it) end
        return table.concat(all, ' ')"""
    return redis("EVAL", script, 0).split(b"\r\n")[-2].decode()
