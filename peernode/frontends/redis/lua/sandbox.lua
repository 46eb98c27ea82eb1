-- All that a script can reach, and none of it can be changed. Returns how to compile a script, and how to run one.
-- `outside` has the functions of Python, which only these here get hold of.
local outside, null = ...

local READ_ONLY = "Attempt to modify a readonly table"
local CHECK_ONLY = 0 -- see process.py
local protocol = 2
local guarded = {}

local function guard(content, missing)
  local view = setmetatable({}, {
    __index = setmetatable(content, { __index = missing }),
    __newindex = function() error(READ_ONLY, 2) end,
    __metatable = false,
  })
  guarded[view] = content
  return view
end

local function unless_guarded(change)
  return function(changed, ...)
    if guarded[changed] then error(READ_ONLY, 2) end
    return change(changed, ...)
  end
end

local function copy(library, without)
  local copied = {}
  for name, value in pairs(library) do
    if name ~= without then copied[name] = value end
  end
  return copied
end

-- No allocation may fail during a call of Python: see `LuaWorker._invoke` in worker.py.
local function invoke(call, ...)
  if collectgarbage("count") * 1024 > outside.call_bytes_max then error("not enough memory", 0) end
  return outside.invoke(call, ...)
end

local function results(has_succeeded, ...)
  if not has_succeeded then error((...), (...) == "not enough memory" and 0 or 3) end
  return ...
end

local function wrapped(call)
  return function(...) return results(invoke(call, ...)) end
end

local function new_cjson()
  local made = { null = null, new = new_cjson, _NAME = "cjson", _VERSION = "2.1.0" }
  for name, call in pairs(invoke(outside.new_cjson)) do made[name] = wrapped(call) end
  return made
end

local function with_code(text)
  if text:sub(1, 1) ~= "-" then text = "-" .. text end
  return text:find(" ", 1, true) and text:sub(2) or "ERR " .. text:sub(2)
end

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = outside.version, REDIS_VERSION_NUM = outside.version_number,
}

function redis.pcall(...)
  local _, answer = invoke(outside.ask, protocol, ...)
  return answer
end

function redis.call(...)
  local has_succeeded, answer = invoke(outside.ask, protocol, ...)
  if not has_succeeded then error(answer) end
  return answer
end

function redis.error_reply(text)
  return { err = type(text) == "string" and with_code(text) or "ERR wrong number or type of arguments" }
end

function redis.status_reply(text)
  return type(text) == "string" and { ok = text } or { err = "ERR wrong number or type of arguments" }
end

function redis.setresp(version)
  if version ~= 2 and version ~= 3 then error({ err = "ERR RESP version must be 2 or 3." }) end
  protocol = version
end

-- What a script writes always spreads, and its words may hold values, which are never logged.
function redis.replicate_commands() return true end

function redis.set_repl(...)
  if select("#", ...) ~= 1 then error({ err = "ERR redis.set_repl() requires one argument." }) end
  local flags = tonumber((...)) or 0
  if flags < 0 or flags > redis.REPL_ALL then
    error({ err = "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE." })
  end
end

function redis.log(...)
  if select("#", ...) < 2 then error({ err = "ERR redis.log() requires two arguments or more." }) end
  local level = tonumber((...))
  if not level then error({ err = "ERR First argument must be a number (log level)." }) end
  if level < 0 or level > redis.LOG_WARNING then error({ err = "ERR Invalid log level." }) end
end

-- There is no debugger.
function redis.breakpoint() return false end
function redis.debug() end

function redis.acl_check_cmd(...)
  if select("#", ...) == 0 then error({ err = "ERR Please specify at least one argument for this redis lib call" }) end
  if not redis.call("command", "info", (...))[1] then
    error({ err = "ERR Invalid command passed to redis.acl_check_cmd()" })
  end
  return select(2, invoke(outside.ask, CHECK_ONLY, ...)) == 1
end

-- Lua converts these numbers through C's `long`. On 32 bits that cuts them off, and on ARM it makes a negative one
-- zero for `%x`. A script must get the same result on every node, so there Python converts them.
local format = string.format
if format("%d %x", 2 ^ 32, -1) ~= "4294967296 ffffffffffffffff" then
  local format_integer, parse_integer, parse = wrapped(outside.format_integer), wrapped(outside.parse_integer), tonumber

  function string.format(template, ...)
    format(template, ...) -- raises the errors
    local values, place = { ... }, 0
    template = string.gsub(template, "%%([-+ #%d.]*)(.)", function(flags, kind)
      if kind == "%" then return end
      place = place + 1
      local value = kind:find("[diouxX]") and parse(values[place])
      if value and (value <= -1 or value >= 2 ^ 31) then
        values[place] = format_integer(flags, kind, value)
        return "%s"
      end
    end)
    return format(template, unpack(values, 1, place))
  end

  function tonumber(...)
    local number, text, base = parse(...), ...
    if number and (parse(base) or 10) ~= 10 then return parse_integer(text, base) end
    return number
  end
end

local libraries = {
  redis = redis, struct = {}, bit = {}, os = { clock = os.clock },
  cjson = { null = null, new = new_cjson, _NAME = "cjson", _VERSION = "2.1.0" },
  cmsgpack = { _NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0" },
  string = copy(string, "dump"), table = copy(table), math = copy(math), coroutine = copy(coroutine),
}
for name, call in pairs(outside) do
  local library, short = name:match("^(%w+)%.([%w_]+)$")
  if library then libraries[library][short] = wrapped(call) end
end
for _, name in ipairs({ "insert", "remove", "sort" }) do
  libraries.table[name] = unless_guarded(table[name])
end
string.dump, getmetatable("").__metatable = nil, false

local globals = { _VERSION = _VERSION, rawset = unless_guarded(rawset), setmetatable = unless_guarded(setmetatable) }
for name in ("assert collectgarbage error gcinfo ipairs next rawequal rawget select tonumber tostring "
    .. "type unpack xpcall"):gmatch("%S+") do
  globals[name] = _G[name]
end
for name, library in pairs(libraries) do globals[name] = guard(library) end
globals.server = globals.redis

local environment = guard(globals, function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end)
globals._G = environment

-- All users share this state, so a script must never get hold of a guarded table's content, or of the metatable
-- that all Python objects have in common.
function globals.pairs(of)
  if guarded[of] then return globals.next, of, nil end
  return pairs(of)
end

function globals.getmetatable(...)
  if type((...)) == "userdata" then return nil end
  return getmetatable(...)
end

function globals.next(of, key) return next(guarded[of] or of, key) end
function globals.rawget(of, key) return rawget(guarded[of] or of, key) end

local function as_text(has_succeeded, ...)
  local first = ...
  local text = not has_succeeded and type(first) == "table" and rawget(first, "err")
  if type(text) == "string" then return false, text end
  return has_succeeded, ...
end

function globals.pcall(...) return as_text(pcall(...)) end

-- Bytecode is not checked, and could do anything.
local function compile(text, name)
  if text:byte() == 27 then return nil, "user_script:1: unexpected symbol" end
  local compiled, why = loadstring(text, name or "@user_script")
  return compiled and setfenv(compiled, environment), why
end

function globals.loadstring(text, name)
  if type(text) == "number" then text = tostring(text) end
  return compile(text, name or text)
end

function globals.load(read, name)
  local pieces = {}
  for piece in read do
    if piece == "" then break end
    pieces[#pieces + 1] = piece
  end
  return compile(table.concat(pieces), name or "=(load)")
end

local function place()
  for level = 2, 50 do
    local frame = debug.getinfo(level, "Sl")
    if frame and frame.source == "@user_script" then return tostring(frame.currentline) end
  end
end

local function run(compiled, keys, arguments)
  protocol, globals.KEYS, globals.ARGV = 2, keys, arguments
  local at
  local has_succeeded, result = xpcall(compiled, function(wrong)
    at = place()
    return wrong
  end)
  globals.KEYS, globals.ARGV = nil, nil
  collectgarbage("restart")
  if has_succeeded then return true, result, nil, protocol == 3 end
  if type(result) == "table" then
    result = type(rawget(result, "err")) == "string" and rawget(result, "err") or "ERR unknown error"
  else
    result = "ERR " .. tostring(result)
  end
  return false, result, at, false
end

return compile, run
