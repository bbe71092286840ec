-- The in-memory test server runs echomq's real Lua scripts in a Lua 5.1 interpreter that is embedded in Python. This
-- file imitates the environment that a real server gives to scripts: read-only globals, `redis.call`, KEYS and ARGV.
-- lua.py runs the file once, passes in four Python functions, and gets back a function that compiles a script.
--
-- Python exceptions arrive here as userdata. Scripts cannot catch them, and they are returned for Python to raise
-- again.
local execute, encode_json, sha1hex, unsupported = ...

-- Return a read-only view of a table. Reading a missing member calls `on_missing`.
local function read_only(members, on_missing)
  setmetatable(members, {
    __index = function(_, name)
      on_missing(name)
    end,
  })
  return setmetatable({}, {
    __index = members,
    __newindex = function()
      error('Attempt to modify a readonly table', 2)
    end,
  })
end

-- Using a member that is not implemented here raises NotImplementedError in Python.
local function library(name, members)
  return read_only(members, function(member)
    unsupported(name .. '.' .. member)
  end)
end

-- Adapt the results of the built-in pcall: pass a Python exception on, and turn an error reply into its message.
local function pcall_results(ok, ...)
  local failure = not ok and ...
  if type(failure) == 'userdata' then
    error(failure)
  elseif type(failure) == 'table' and type(failure.err) == 'string' then
    return false, failure.err
  end
  return ok, ...
end

local globals = {
  redis = library('redis', {
    call = function(...)
      local reply = execute(...)
      if type(reply) == 'table' and reply.err then
        error(reply)
      end
      return reply
    end,
    pcall = function(...)
      return execute(...)
    end,
    error_reply = function(text)
      return { err = string.find(text, ' ') and text or 'ERR ' .. text }
    end,
    sha1hex = sha1hex,
    acl_check_cmd = function()
      return true
    end,
  }),
  cjson = library('cjson', { encode = encode_json }),
  pcall = function(...)
    return pcall_results(pcall(...))
  end,
}
for name in string.gmatch('bit cmsgpack struct math string table', '%S+') do
  globals[name] = library(name, _G[name] or {})
end
for name in string.gmatch('assert error ipairs next pairs select setmetatable tonumber tostring type unpack', '%S+') do
  globals[name] = _G[name]
end
local environment = read_only(globals, function(name)
  error("Script attempted to access nonexistent global variable '" .. name .. "'", 3)
end)

-- Convert a raised error to an error reply that names the line. A tail call of `redis.call` leaves no line.
local function describe(failure)
  if type(failure) == 'userdata' then
    return failure
  end
  local level, frame = 1
  repeat
    level = level + 1
    frame = debug.getinfo(level, 'Sl')
  until not frame or frame.source == '@user_script'
  local text = type(failure) == 'table' and failure.err or 'ERR ' .. tostring(failure)
  return { err = frame and text .. ' script: on @user_script:' .. frame.currentline .. '.' or text }
end

-- Compile a script. The result is a function that runs the script.
return function(source)
  local script = setfenv(assert(loadstring(source, '@user_script')), environment)
  return function(keys, args)
    -- A Python finalizer or signal handler can start a script in the middle of another, so restore the outer script's
    -- values afterwards.
    local outer_keys, outer_args = rawget(globals, 'KEYS'), rawget(globals, 'ARGV')
    globals.KEYS, globals.ARGV = keys, args
    local _, reply = xpcall(script, describe)
    globals.KEYS, globals.ARGV = outer_keys, outer_args
    return reply
  end
end
