<algo name="synthesised" proto="Simple" nchannels="1" nchunksperloop="16" ngpus="16" coll="allgather" inplace="1">
  <gpu id="0" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="3" deps="1" hasdep="0" round="3" message="0"/>
      <step s="3" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="3" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="1" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="3" deps="1" hasdep="0" round="3" message="1"/>
    </tb>
    <tb id="2" send="12" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="5" deps="0" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="4" deps="1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="3" send="-1" recv="12" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
      <step s="3" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
      <step s="4" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="4" send="-1" recv="4" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
      <step s="4" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="5" message="1"/>
    </tb>
    <tb id="5" send="-1" recv="3" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
      <step s="4" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="5" message="2"/>
    </tb>
  </gpu>
  <gpu id="1" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="3" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="3" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="3" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="13" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="5" deps="1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="3" send="-1" recv="13" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
      <step s="3" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
      <step s="4" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="4" send="-1" recv="5" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
      <step s="4" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="5" message="1"/>
    </tb>
    <tb id="5" send="-1" recv="2" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
      <step s="4" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="5" message="2"/>
    </tb>
  </gpu>
  <gpu id="2" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="6" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="7" deps="0" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="7" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="14" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="3" send="1" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="5" deps="0" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="7" deps="1" hasdep="0" round="4" message="2"/>
      <step s="4" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="6" deps="2" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="4" send="-1" recv="1" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="14" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="6" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="3" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="3" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="7" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="6" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="0"/>
      <step s="3" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="1" send="15" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="5" deps="0" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="4" deps="2" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="2" send="0" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="2"/>
      <step s="4" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="3" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="7" deps="2" hasdep="0" round="4" message="3"/>
    </tb>
    <tb id="4" send="-1" recv="2" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="0" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="15" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="7" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="4" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="7" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="4" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="8" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="6" deps="0" hasdep="0" round="3" message="2"/>
    </tb>
    <tb id="3" send="0" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="7" deps="1" hasdep="0" round="4" message="1"/>
      <step s="4" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="7" deps="2" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="4" send="-1" recv="0" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="8" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="7" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="5" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="5" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="6" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="9" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="5" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="1" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="4" deps="2" hasdep="0" round="4" message="1"/>
      <step s="4" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="6" deps="3" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="3" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="4" send="-1" recv="4" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="1" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="9" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="6" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="6" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="7" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="10" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="5" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="3" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="0" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="6" deps="0" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="4" send="-1" recv="5" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="2" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="10" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="7" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="7" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="11" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="0"/>
      <step s="3" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="1" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="7" deps="0" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="7" deps="1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="2" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="4" deps="2" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="3" send="6" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="7" deps="0" hasdep="0" round="4" message="3"/>
    </tb>
    <tb id="4" send="-1" recv="6" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="4" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="3" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="11" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="8" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="9" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="11" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="12" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="6" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="2"/>
    </tb>
    <tb id="3" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="4" send="-1" recv="4" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="12" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="11" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="9" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="9" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="10" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="6" deps="0" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="13" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="5" deps="0" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="4" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="3" send="8" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="5" deps="1" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="4" send="-1" recv="8" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="5" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="13" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="10" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="10" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="11" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="14" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="5" deps="0" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="6" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="4" deps="2" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="3" send="9" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="6" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="4" send="-1" recv="9" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="6" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="14" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="11" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="11" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="15" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="0"/>
      <step s="3" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="6" deps="1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="1" send="7" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="4" deps="0" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="4" deps="1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="2" send="8" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="4" deps="2" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="3" send="10" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="6" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="3"/>
    </tb>
    <tb id="4" send="-1" recv="10" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="8" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="7" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="15" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="12" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="13" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="15" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="4" deps="0" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="5" deps="1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="0" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="7" deps="1" hasdep="0" round="4" message="1"/>
      <step s="4" type="s" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="4" deps="0" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="3" send="8" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="4" send="-1" recv="8" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="0" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="15" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="13" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="13" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="14" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="6" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="5" deps="0" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="1" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="5" deps="1" hasdep="0" round="4" message="0"/>
      <step s="4" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="3" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="2" send="9" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="6" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="4" deps="0" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="7" deps="1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="3" send="12" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="6" deps="0" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="4" send="-1" recv="12" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="9" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="1" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="14" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="1" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="14" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="15" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="6" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="1" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="7" deps="0" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="4" deps="0" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="2" send="10" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="6" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="3" send="13" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="5" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="2" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="4" send="-1" recv="13" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="10" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="2" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="15" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
  <gpu id="15" i_chunks="1" o_chunks="16" s_chunks="0">
    <tb id="0" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="0"/>
      <step s="1" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="0"/>
      <step s="2" type="s" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="6" deps="1" hasdep="0" round="3" message="0"/>
      <step s="3" type="s" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="6" deps="2" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="1" send="11" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="1"/>
      <step s="1" type="s" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="7" deps="0" hasdep="0" round="2" message="1"/>
      <step s="2" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="1"/>
      <step s="3" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="2" send="12" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="s" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="4" deps="0" hasdep="0" round="2" message="2"/>
      <step s="2" type="s" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="4" deps="1" hasdep="0" round="3" message="2"/>
      <step s="3" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="1" hasdep="0" round="4" message="2"/>
    </tb>
    <tb id="3" send="14" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="o" srcoff="15" dstbuf="o" dstoff="15" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="3"/>
      <step s="1" type="s" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="5" deps="0" hasdep="0" round="2" message="3"/>
      <step s="2" type="s" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="7" deps="1" hasdep="0" round="3" message="3"/>
      <step s="3" type="s" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="7" deps="2" hasdep="0" round="4" message="3"/>
    </tb>
    <tb id="4" send="-1" recv="14" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="14" dstbuf="o" dstoff="14" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="o" srcoff="2" dstbuf="o" dstoff="2" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="0"/>
      <step s="2" type="r" srcbuf="o" srcoff="1" dstbuf="o" dstoff="1" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="12" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="12" dstbuf="o" dstoff="12" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="1"/>
      <step s="1" type="r" srcbuf="o" srcoff="13" dstbuf="o" dstoff="13" cnt="1" depid="-1" deps="-1" hasdep="0" round="2" message="1"/>
      <step s="2" type="r" srcbuf="o" srcoff="8" dstbuf="o" dstoff="8" cnt="1" depid="-1" deps="-1" hasdep="0" round="3" message="1"/>
      <step s="3" type="r" srcbuf="o" srcoff="4" dstbuf="o" dstoff="4" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="6" send="-1" recv="11" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="11" dstbuf="o" dstoff="11" cnt="1" depid="-1" deps="-1" hasdep="0" round="1" message="2"/>
      <step s="1" type="r" srcbuf="o" srcoff="10" dstbuf="o" dstoff="10" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="2"/>
      <step s="2" type="r" srcbuf="o" srcoff="9" dstbuf="o" dstoff="9" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="2"/>
      <step s="3" type="r" srcbuf="o" srcoff="6" dstbuf="o" dstoff="6" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="1"/>
    </tb>
    <tb id="7" send="-1" recv="3" chan="0">
      <step s="0" type="r" srcbuf="o" srcoff="3" dstbuf="o" dstoff="3" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="3"/>
      <step s="1" type="r" srcbuf="o" srcoff="7" dstbuf="o" dstoff="7" cnt="1" depid="-1" deps="-1" hasdep="1" round="2" message="3"/>
      <step s="2" type="r" srcbuf="o" srcoff="0" dstbuf="o" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="3" message="3"/>
      <step s="3" type="r" srcbuf="o" srcoff="5" dstbuf="o" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="0" round="4" message="2"/>
    </tb>
  </gpu>
</algo>
