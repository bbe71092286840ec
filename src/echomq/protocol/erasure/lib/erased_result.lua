-- When an operator erases a job's data, `erase` and `erase_node` overwrite the job's result with this value. A client
-- that decodes the value raises the error "the job completed, but it was erased".
local function erased_result()
  return '{"$echomq":"error","value":"was erased"}'
end
