<algo name="circulant" proto="Simple" nchannels="1" nchunksperloop="6" ngpus="6" coll="allreduce" inplace="1">
  <gpu id="0" i_chunks="6" o_chunks="6" s_chunks="0">
    <tb id="0" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="3" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="7" deps="1" hasdep="0"/>
      <step s="2" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="9" deps="1" hasdep="0"/>
      <step s="3" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="3" depid="5" deps="0" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="1" send="-1" recv="3" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="3" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="3" depid="0" deps="0" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="2" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="3" send="-1" recv="4" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="4" send="1" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="1" depid="1" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="5" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="3" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="6" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="5" deps="0" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="7" send="-1" recv="1" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="4" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="1" depid="1" deps="0" hasdep="1" round="4" message="0"/>
    </tb>
    <tb id="8" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="5" deps="0" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="9" send="-1" recv="2" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="2" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="1" depid="1" deps="0" hasdep="1" round="5" message="0"/>
    </tb>
  </gpu>
  <gpu id="1" i_chunks="6" o_chunks="6" s_chunks="0">
    <tb id="0" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="2" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="2" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="7" deps="1" hasdep="0"/>
      <step s="3" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="9" deps="1" hasdep="0"/>
      <step s="4" type="s" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="3" depid="5" deps="0" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="1" send="-1" recv="4" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="3" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="2" depid="0" deps="0" hasdep="0" round="6" message="0"/>
      <step s="2" type="r" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="0" deps="1" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="2" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="3" send="-1" recv="5" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="4" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="1" depid="1" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="0" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="1" depid="3" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="6" send="0" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="1" depid="5" deps="0" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="7" send="-1" recv="2" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="4" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="1" depid="1" deps="0" hasdep="1" round="4" message="0"/>
    </tb>
    <tb id="8" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="1" depid="5" deps="0" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="9" send="-1" recv="3" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="2" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="1" depid="1" deps="0" hasdep="1" round="5" message="0"/>
    </tb>
  </gpu>
  <gpu id="2" i_chunks="6" o_chunks="6" s_chunks="0">
    <tb id="0" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="2" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="2" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="7" deps="1" hasdep="0"/>
      <step s="3" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="9" deps="1" hasdep="0"/>
      <step s="4" type="s" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="3" depid="5" deps="0" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="1" send="-1" recv="5" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="3" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="0" deps="0" hasdep="0" round="6" message="0"/>
      <step s="2" type="r" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="2" depid="0" deps="1" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="2" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="3" send="-1" recv="0" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="4" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="1" depid="1" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="1" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="1" depid="3" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="6" send="1" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="1" depid="5" deps="0" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="7" send="-1" recv="3" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="4" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="1" depid="1" deps="0" hasdep="1" round="4" message="0"/>
    </tb>
    <tb id="8" send="0" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="1" depid="5" deps="0" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="9" send="-1" recv="4" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="2" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="1" depid="1" deps="0" hasdep="1" round="5" message="0"/>
    </tb>
  </gpu>
  <gpu id="3" i_chunks="6" o_chunks="6" s_chunks="0">
    <tb id="0" send="0" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="3" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="7" deps="1" hasdep="0"/>
      <step s="2" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="9" deps="1" hasdep="0"/>
      <step s="3" type="s" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="3" depid="5" deps="0" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="1" send="-1" recv="0" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="3" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="3" depid="0" deps="0" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="2" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="3" send="-1" recv="1" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="4" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="1" depid="1" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="2" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="1" depid="3" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="6" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="1" depid="5" deps="0" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="7" send="-1" recv="4" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="4" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="1" depid="1" deps="0" hasdep="1" round="4" message="0"/>
    </tb>
    <tb id="8" send="1" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="3" dstbuf="i" dstoff="3" cnt="1" depid="5" deps="0" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="9" send="-1" recv="5" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="2" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="1" deps="0" hasdep="1" round="5" message="0"/>
    </tb>
  </gpu>
  <gpu id="4" i_chunks="6" o_chunks="6" s_chunks="0">
    <tb id="0" send="1" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="3" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="7" deps="1" hasdep="0"/>
      <step s="2" type="s" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="2" depid="5" deps="0" hasdep="0" round="6" message="0"/>
      <step s="3" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="9" deps="1" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="1" send="-1" recv="1" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="2" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="rrc" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="2" type="r" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="3" depid="0" deps="0" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="2" send="0" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="1" deps="1" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="3" send="-1" recv="2" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="4" send="5" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="1" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="3" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="1" depid="3" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="6" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="1" depid="5" deps="0" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="7" send="-1" recv="5" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="4" deps="0" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="1" deps="0" hasdep="1" round="4" message="0"/>
    </tb>
    <tb id="8" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="4" dstbuf="i" dstoff="4" cnt="1" depid="5" deps="0" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="9" send="-1" recv="0" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="1" deps="1" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="2" deps="0" hasdep="1" round="5" message="0"/>
    </tb>
  </gpu>
  <gpu id="5" i_chunks="6" o_chunks="6" s_chunks="0">
    <tb id="0" send="2" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="3" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="s" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="5" deps="0" hasdep="0" round="6" message="0"/>
      <step s="2" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="7" deps="1" hasdep="0"/>
      <step s="3" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="2" depid="9" deps="1" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="1" send="-1" recv="2" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="1" type="rrc" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="2" depid="-1" deps="-1" hasdep="1" round="1" message="0"/>
      <step s="2" type="r" srcbuf="i" srcoff="2" dstbuf="i" dstoff="2" cnt="3" depid="0" deps="0" hasdep="0" round="6" message="0"/>
    </tb>
    <tb id="2" send="1" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="1" depid="1" deps="1" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="3" send="-1" recv="3" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="1" deps="0" hasdep="1" round="2" message="0"/>
    </tb>
    <tb id="4" send="0" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="1" deps="1" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="5" send="-1" recv="4" chan="0">
      <step s="0" type="rrc" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="3" deps="0" hasdep="1" round="3" message="0"/>
    </tb>
    <tb id="6" send="4" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="5" deps="0" hasdep="0" round="4" message="0"/>
    </tb>
    <tb id="7" send="-1" recv="0" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="1" deps="1" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="0" dstbuf="i" dstoff="0" cnt="1" depid="4" deps="0" hasdep="1" round="4" message="0"/>
    </tb>
    <tb id="8" send="3" recv="-1" chan="0">
      <step s="0" type="s" srcbuf="i" srcoff="5" dstbuf="i" dstoff="5" cnt="1" depid="5" deps="0" hasdep="0" round="5" message="0"/>
    </tb>
    <tb id="9" send="-1" recv="1" chan="0">
      <step s="0" type="nop" srcbuf="i" srcoff="-1" dstbuf="i" dstoff="-1" cnt="0" depid="1" deps="1" hasdep="0"/>
      <step s="1" type="r" srcbuf="i" srcoff="1" dstbuf="i" dstoff="1" cnt="1" depid="2" deps="0" hasdep="1" round="5" message="0"/>
    </tb>
  </gpu>
</algo>
